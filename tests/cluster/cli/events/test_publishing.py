"""`cluster pub | topic | delayed` and patterns that can never match, against a real node."""

import pytest

from cluster.cli.console.output import Output
from cluster.cli.framework.patterns import warn_if_unmatched, warn_if_unpublished
from tests.cluster.client_cluster import client_of, cluster_of
from tests.harness.cli_node import run_at
from tremula.client import open_trio_client
from tremula.events.topics import Pattern
from tremula.net.address import parse_address

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def test_a_message_id_deduplicates_events(endpoint: str) -> None:
    """Running the command twice prints the same revision."""
    once = run_at(endpoint, "pub", "m.t", "1", "--message-id", "a", "--json").json
    assert run_at(endpoint, "pub", "m.t", "1", "--message-id", "a", "--json").json == once


def test_a_failed_expectation_has_a_hint(endpoint: str) -> None:
    """It is a definite error."""
    assert run_at(endpoint, "pub", "e.t", "1", "--expected-last-revision", "0").code == 0
    refused = run_at(endpoint, "pub", "e.t", "1", "--expected-last-revision", "0")
    assert (refused.code, "Read the current value" in refused.err) == (1, True)


def test_metadata_appears_in_the_cloud_event(endpoint: str) -> None:
    """The schema version, correlation ID and traceparent are unchanged."""
    revision = run_at(
        endpoint, "pub", "c.t", "{}", "--schema-version", "2", "--correlation-id", "c",
        "--traceparent", TRACEPARENT, "--json",
    ).json["revision"]  # fmt: skip
    event = run_at(endpoint, "sub", "c.t", "--from", str(revision), "--count", "1", "--json").json
    assert (event["schemaversion"], event["correlationid"]) == ("2", "c")
    assert (event["traceparent"], event["data"]) == (TRACEPARENT, {})
    line = run_at(endpoint, "sub", "c.t", "--from", str(revision), "--count", "1").out
    assert "schema_version=2" in line


def test_a_delayed_event_is_published(endpoint: str) -> None:
    """A subscriber receives it, and it is no longer listed."""
    first = run_at(endpoint, "pub", "d.t", "x", "--json").json["revision"]
    delayed_id = run_at(endpoint, "pub", "d.t", "late", "--delay", "1ms", "--json").json["id"]
    seen = run_at(endpoint, "sub", "d.t", "--from", str(first + 1), "--count", "1", "--json").json
    assert seen["data"] == "late"
    waiting = run_at(endpoint, "delayed", "list", "--json").json["delayed"]
    assert delayed_id not in [event["id"] for event in waiting]


def test_a_delayed_event_is_cancelled(endpoint: str) -> None:
    """A second cancellation finds nothing."""
    too_late = run_at(endpoint, "pub", "d.never", "x", "--at", "2999-01-01T00:00Z", "--json")
    assert too_late.code == 1, "that is more than ten years away"
    assert run_at(endpoint, "pub", "d.never", "x", "--delay", "1d").out.startswith("delayed ")
    rows = [line.split("\t") for line in run_at(endpoint, "delayed", "list").out.splitlines()]
    assert rows[0] == ["id", "due", "topic", "key", "bytes"]
    ids = [row[0] for row in rows[1:] if row[2] == "d.never"]
    assert len(ids) == 1
    assert run_at(endpoint, "delayed", "cancel", ids[0]).out == f"cancelled {ids[0]}\n"
    gone = run_at(endpoint, "delayed", "cancel", ids[0])
    assert (gone.code, "no delayed event" in gone.err) == (1, True)


def test_topics_are_listed(endpoint: str) -> None:
    """Matching topics are listed with their newest revision. Truncation is reported."""
    for topic in ("l.a", "l.b", "l.c"):
        revision = run_at(endpoint, "pub", topic, "x", "--json").json["revision"]
    listed = run_at(endpoint, "topic", "list", "l.*", "--json").json
    assert [row["topic"] for row in listed["topics"]] == ["l.a", "l.b", "l.c"]
    assert listed["topics"][-1]["last_revision"] == revision
    short = run_at(endpoint, "topic", "list", "l.*", "--limit", "2")
    assert [line.split("\t")[0] for line in short.out.splitlines()] == [
        "topic",
        "l.a",
        "l.b",
    ]
    assert "showing the first 2" in short.err


@pytest.mark.parametrize(
    "arguments",
    [
        ("pub", "t", "x", "--traceparent", "00-ab-cd-01"),
        ("pub", "t", "x", "--delay", "5ms", "--at", "2026-01-31T12:00"),
        ("pub", "t", "x", "--at", "10m"),
        ("pub", "t", "x", "--delay", "5ms", "--expected-last-revision", "0"),
        ("topic", "list", "a.>.b"),
        ("delayed", "cancel", "x"),
    ],
)
def test_invalid_arguments_are_usage_errors(endpoint: str, arguments: tuple[str, ...]) -> None:
    """The command exits with code 2 and sends nothing."""
    assert run_at(endpoint, *arguments).code == 2


def test_a_pattern_that_can_never_match_is_refused(endpoint: str) -> None:
    """Only the cluster publishes under "hooks.", so the closest valid topic is suggested."""
    refused = run_at(endpoint, "sub", "hooks.kv.write_commited", "--count", "1")
    assert refused.code == 2
    assert "hooks.kv.write_committed" in refused.err


@pytest.mark.parametrize(
    ("pattern", "note"),
    [
        ("invoices.craeted", 'did you mean "invoices.created"?'),
        ("invoice.*", 'did you mean "invoices.*"?'),
        ("weather", 'matches "weather"\n'),
        ("invoices.>", ""),
        (">", ""),
        ("*.kv.*", ""),
    ],
)
@pytest.mark.idle_clock
async def test_an_unused_topic_gets_a_warning(
    capsys: pytest.CaptureFixture[str], pattern: str, note: str
) -> None:
    """It is not an error, since events may come later. A similar topic is suggested."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.publish("invoices.created", b"")
        await client.publish("orders.created", b"")
        await warn_if_unmatched(Output(as_json=False), client, Pattern(pattern))
        output = capsys.readouterr()
        assert output.out == ""
        assert note in output.err
        assert bool(output.err) == bool(note)
        await warn_if_unmatched(Output(as_json=True), client, Pattern(pattern))
        assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("pattern", "is_noted"),
    [
        ("hooks.kv.*", True),
        ("hooks.>", False),
        (">", False),
        ("orders.*", False),
        ("*.kv.>", False),
    ],
)
async def test_a_pattern_hidden_by_publish_topics_gets_a_warning(
    endpoint: str, capsys: pytest.CaptureFixture[str], pattern: str, is_noted: bool
) -> None:
    """The warning names the setting, and says where to find the events."""
    note = f'publish_topics hides every event that matches "{pattern}" from subscribers'
    async with open_trio_client([parse_address(endpoint)]) as client:
        await warn_if_unpublished(Output(as_json=False), client, Pattern(pattern))
        assert capsys.readouterr().err == ""
        await client.hooks.set_publish_topics(["hooks.cluster.*"])
        await warn_if_unpublished(Output(as_json=False), client, Pattern(pattern))
        await client.hooks.set_publish_topics([])
    output = capsys.readouterr().err
    assert (note in output, "it allows hooks.cluster.*." in output) == (is_noted, is_noted)
    assert bool(output) == is_noted
