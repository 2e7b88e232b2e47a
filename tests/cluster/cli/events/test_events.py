"""`cluster event ...` against a real node: queries, traces, export and import."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cli_node import run, run_at, running_node


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a node with some events, which tests only read, and yield its client address."""
    with running_node(tmp_path_factory.mktemp("node")) as address:
        for number in range(30):
            done = run(
                "pub", f"orders.kind-{number % 3}", json.dumps({"n": number}),
                "--key", f"order-{number}", "--correlation-id", f"chain-{number // 10}",
                "--endpoints", address,
            )  # fmt: skip
            assert done.code == 0, done.err
        yield address


@pytest.fixture
def empty(tmp_path: Path) -> Iterator[str]:
    """Run a node to import into."""
    with running_node(tmp_path) as address:
        yield address


def queried_keys(endpoint: str, *options: str) -> list[str]:
    """Return the keys of the events that a query prints."""
    ran = run_at(endpoint, "event", "query", "--json", *options)
    assert ran.code == 0, ran.err
    return [json.loads(line).get("subject", "") for line in ran.out.splitlines()]


@pytest.mark.slow
def test_events_are_found_by_their_fields(endpoint: str) -> None:
    """Queries filter by key, topic and correlation, and print the newest first by default."""
    assert queried_keys(endpoint, "--key", "order-7") == ["order-7"]
    kind = ["--pattern", "orders.kind-1", "--correlation-id", "chain-1"]
    assert queried_keys(endpoint, *kind) == ["order-19", "order-16", "order-13", "order-10"]
    assert queried_keys(endpoint, *kind, "--oldest-first", "--limit", "2") == [
        "order-10",
        "order-13",
    ]
    assert len(queried_keys(endpoint, "--pattern", "orders.*", "--all")) == 30
    assert queried_keys(endpoint, "--key", "nobody") == []
    assert queried_keys(endpoint, "--since", "1h", "--pattern", "orders.>", "--limit", "1") == [
        "order-29"
    ]
    assert queried_keys(endpoint, "--until", "1h", "--pattern", "orders.>") == []


def test_a_truncated_result_is_reported(endpoint: str) -> None:
    """A partial result must not look complete."""
    ran = run_at(endpoint, "event", "query", "--pattern", "orders.>", "--limit", "3")
    assert len(ran.out.splitlines()) == 3
    assert "--all" in ran.err


def test_an_event_is_shown_whole(endpoint: str) -> None:
    """`event get` prints an event by revision, and fails for a missing one."""
    ran = run_at(endpoint, "event", "query", "--key", "order-7", "--json")
    revision = int(json.loads(ran.out)["sequence"])
    shown = run_at(endpoint, "event", "get", str(revision))
    assert "order-7" in shown.out
    assert json.loads(run_at(endpoint, "event", "get", str(revision), "--json").out)["data"] == {
        "n": 7
    }
    missing = run_at(endpoint, "event", "get", "1000000")
    assert missing.code == 1
    assert "there is no event 1000000" in missing.err


def test_a_trace_shows_all_events_of_a_correlation(endpoint: str) -> None:
    """The trace is found by its correlation ID or by any of its events."""
    by_id = run_at(endpoint, "event", "trace", "chain-2")
    assert [f"order-{n}" in by_id.out for n in (19, 20, 29)] == [False, True, True]
    ran = run_at(endpoint, "event", "query", "--key", "order-25", "--json")
    revision = str(int(json.loads(ran.out)["sequence"]))
    assert run_at(endpoint, "event", "trace", revision).out == by_id.out
    assert run_at(endpoint, "event", "trace", "no-such").code == 1


def test_wrong_options_are_refused(endpoint: str) -> None:
    """An invalid time and a pattern that can never match are usage errors."""
    assert run_at(endpoint, "event", "query", "--since", "soon").code == 2
    assert run_at(endpoint, "event", "query", "--pattern", "a..b").code == 2


def test_an_unwritable_export_file_is_reported(endpoint: str, tmp_path: Path) -> None:
    """Nothing is written to a missing directory or an existing file."""
    there = tmp_path / "there"
    there.write_text("kept")
    for file in (tmp_path / "no" / "such", there):
        for verb in ("event", "kv"):
            refused = run_at(endpoint, verb, "export", "--file", str(file), "--json")
            assert (refused.code, json.loads(refused.err)["code"]) == (2, "usage")
    assert there.read_text() == "kept"


@pytest.mark.slow
def test_an_export_is_imported_once(endpoint: str, tmp_path: Path) -> None:
    """User events are republished unchanged and only once. System events are skipped."""
    file = tmp_path / "events.ndjson"
    done = run_at(endpoint, "event", "export", "--file", str(file), "--pattern", ">")
    assert done.code == 0, done.err
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert len([line for line in lines if line["type"].startswith("orders.")]) == 30
    own = [line for line in lines if line["type"].startswith("hooks.")]
    assert own
    (tmp_path / "other").mkdir()
    with running_node(tmp_path / "other") as other:
        ran = run_at(other, "event", "import", str(file), "--batch", "7", "--json")
        assert ran.code == 0, ran.err
        assert ran.json["published"] == 30
        assert ran.json["skipped"] == len(own)
        again = run_at(other, "event", "import", str(file))
        assert "was already imported" in again.out
        restarted = run_at(other, "event", "import", str(file), "--restart", "--json")
        assert (restarted.json["published"], restarted.json["known"]) == (0, 30)
        assert queried_keys(other, "--key", "order-7") == ["order-7"]
        chain = run_at(other, "event", "query", "--correlation-id", "chain-1", "--json")
        assert len(chain.out.splitlines()) == 10


def test_different_events_with_the_same_id_are_both_imported(empty: str) -> None:
    """Arrays work like lines, duplicates are dropped, and numbers keep their form."""
    event = {"specversion": "1.0", "id": "7", "source": "test", "type": "import.twice"}
    events = [{**event, "data": n} for n in ("N", "other", "other")]
    text = json.dumps(events, indent=1).replace('"N"', '{"price": 10.00}')
    ran = run_at(empty, "event", "import", "-", "--json", stdin=text)
    assert (ran.json["published"], ran.json["known"]) == (2, 1)
    shown = run_at(empty, "event", "query", "--pattern", "import.twice", "--json").out
    assert '"data": {"price": 10.00}' in shown


def test_a_bad_line_stops_an_import_with_its_number(empty: str) -> None:
    """The lines before it are published."""
    good = {"specversion": "1.0", "id": "1", "source": "test", "type": "import.bad", "data": 1}
    ran = run_at(empty, "event", "import", "-", stdin=json.dumps(good) + "\nnonsense\n")
    assert ran.code == 1
    assert "line 2: is not JSON" in ran.err
    assert len(run_at(empty, "event", "query", "--pattern", "import.bad").out.splitlines()) == 1
