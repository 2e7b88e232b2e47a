"""`cluster hook ...` and `--wait-for` against a real node with handlers."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.cli.console.output import Output
from cluster.cli.framework.session import Cli
from cluster.cli.hooks.explain import _show_explanation
from cluster.cli.maintenance.doctor import _show
from cluster.core.system.findings import Finding
from cluster.features.support.diagnosis import handler_findings
from tests.cluster.cli.trimmed import wait_until_trimmed
from tests.harness.cli_node import CommandResult, allow_slow_responses, run, run_at, running_node
from tests.harness.waiting import until_sync
from tremula.client import blocking
from tremula.client.connection.connector import Endpoint
from tremula.errors import Malformed, Rejected, Timeout, UnknownRequest
from tremula.requests import REQUESTS, Kind

MODULE = """
from tremula import put
from tremula import hook


@hook("orders.>", max_attempts=1)
async def note_order(context):
    if context.key == "bad":
        raise ValueError("no such order" + "!" * 200)
    if context.key == "refused":
        return [put("handled/o0", "x", expected_revision=10**9)]
    return [put(f"handled/{context.key}", context.event_id)]
"""
HOOKS = """
[hooks]
modules = ["cli_hooks_module"]

[[hooks.handlers]]
name = "audit"
pattern = "hooks.kv.*"
type = "shell"
command = ["cat"]
filter = 'event.key.startsWith("a/")'

[[hooks.handlers]]
name = "stuck"
pattern = "slow.*"
type = "shell"
command = ["sleep", "3"]
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a single node whose handlers have joined their groups."""
    folder = tmp_path_factory.mktemp("node")
    (folder / "cli_hooks_module.py").write_text(MODULE)
    with running_node(folder, HOOKS) as address:
        assert run("kv", "put", "a/0", "x", "--wait-for", "audit", "--endpoints", address).code == 0
        order = ("pub", "orders.made", "{}", "--key", "o0", "--wait-for", "note_order")
        assert run(*order, "--endpoints", address).code == 0
        yield address


@pytest.fixture
def endpoint(node: str) -> str:
    """Wait for the attempts of earlier tests, which would otherwise be the newest in a history."""
    with blocking.open_client(node) as client:

        def lag() -> int:
            return sum(row["lag"] for row in client.hooks.list() if row["handler"] != "stuck")

        until_sync(lambda: lag() == 0)
    return node


def _put(endpoint: str, key: str) -> int:
    return int(run_at(endpoint, "kv", "put", key, "x", "--json").json["revision"])


@pytest.mark.parametrize(
    ("arguments", "code", "expected_text"),
    [
        (("kv", "put", "a/1", "x", "--wait-for", "audit"), 0, "handled by audit"),
        (("kv", "put", "b/1", "x", "--wait-for", "audit"), 1, "no match: the condition is false"),
        (("kv", "put", "a/1", "x", "--wait-for", "adit"), 1, 'did you mean "audit"?'),
        (("pub", "orders.made", "{}", "--key", "o1", "--wait-for", "note_order"), 0, "handled by"),
        (("pub", "orders.made", "{}", "--key", "bad", "--wait-for", "note_order"), 1, "no such"),
        (("pub", "slow.a", "--wait-for", "stuck", "--timeout", "0.5"), 3, "has not processed it"),
        (
            ("pub", "slow.a", "--wait-for", "stuck", "--delay", "5ms"),
            2,
            "cannot be used with --delay",
        ),
    ],
)
def test_a_write_can_wait_for_its_handler(
    endpoint: str,
    arguments: tuple[str, ...],
    code: int,
    expected_text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Both the message and the exit code report the outcome."""
    allow_slow_responses(monkeypatch, endpoint)
    ran = run_at(endpoint, *arguments)
    assert (ran.code, expected_text in ran.out + ran.err) == (code, True), ran


def test_a_committed_write_is_never_reported_as_not_applied(endpoint: str) -> None:
    """A program that retries failed writes would write it twice."""
    ran = run_at(endpoint, "kv", "put", "b/1", "x", "--wait-for", "audit", "--json")
    error = json.loads(ran.err)
    assert (ran.code, error["code"], error["outcome"]) == (1, "not_handled", "happened")


def test_an_unknown_handler_is_rejected_before_the_write(endpoint: str) -> None:
    """A typo must not leave a write behind."""
    assert run_at(endpoint, "kv", "put", "never", "x", "--wait-for", "adit").code == 1
    assert run_at(endpoint, "kv", "get", "never").code == 1


def test_explain_shows_the_reason_and_the_stage(endpoint: str) -> None:
    """It prints a row per handler, the false clause, and the attempts of one handler."""
    revision = _put(endpoint, "b/2")
    ran = run_at(endpoint, "hook", "explain", str(revision))
    rows = {line.split("\t")[0]: line.split("\t") for line in ran.out.splitlines()}
    assert rows["audit"][1] == "no_match"
    assert rows["note_order"][-1].startswith("the topic hooks.kv.write_committed does not match")
    assert rows['event.key.startsWith("a/")'][1] == "false"
    order = run_at(endpoint, "pub", "orders.made", "{}", "--key", "bad", "--json").json["revision"]
    run_at(endpoint, "pub", "orders.made", "{}", "--key", "bad", "--wait-for", "note_order")
    explained = run_at(
        endpoint, "hook", "explain", str(order), "--handler", "note_order", "--json"
    ).json
    (row,) = explained["handlers"]
    assert (row["stage"], explained["nodes_answered"]) == ("dead_letter", 1)
    assert "ValueError: no such order" in row["attempts"][0]["error"]
    waiting = run_at(endpoint, "pub", "slow.b", "--json").json["revision"]
    running = run_at(endpoint, "hook", "explain", str(waiting), "--handler", "stuck", "--json").json
    assert running["handlers"][0]["stage"] in ("unread", "queued", "running")


@pytest.mark.slow
def test_the_views_of_an_application(endpoint: str) -> None:
    """The story is in order, and says how to page back."""
    for value in ("one", "two", "three"):
        run_at(endpoint, "kv", "put", "a/story", value, "--wait-for", "audit")
    ran = run_at(endpoint, "hook", "story", "a/story", "--limit", "2")
    assert ran.out.index("a/story  two") < ran.out.index("audit: done") < ran.out.index("three")
    older = run_at(endpoint, "hook", "story", "a/story", *ran.err.split()[-2:], "--json").json
    assert [each["text"] for each in older["entries"]] == ["one"]
    assert "<- event    hooks.kv." in run_at(endpoint, "hook", "map", "--handler", "audit").out
    assert run_at(endpoint, "hook", "map", "--mermaid").out.startswith("flowchart LR\n")
    assert "\ta/story\n" in run_at(endpoint, "hook", "history", "audit").out
    assert len(run_at(endpoint, "hook", "activity", "audit").out.splitlines()) > 1


def test_explain_accepts_event_ids_and_hypothetical_events(endpoint: str) -> None:
    """A CloudEvents ID works like a revision. One of another cluster is rejected."""
    cluster_id = run_at(endpoint, "status", "--json").json["nodes"][0]["cluster_id"]
    revision = _put(endpoint, "a/3")
    explained = run_at(endpoint, "hook", "explain", f"{cluster_id}-{revision}", "--json").json
    assert explained["event"]["revision"] == revision
    assert run_at(endpoint, "hook", "explain", f"other-{revision}").code == 2
    hypothetical = ("--topic", "hooks.kv.write_committed", "--key", "a/9", "--payload", "{}")
    rows = run_at(endpoint, "hook", "explain", *hypothetical, "--json").json["handlers"]
    assert {row["handler"]: row["stage"] for row in rows}["audit"] == "would_run"
    assert (
        "did you mean"
        in run_at(endpoint, "hook", "explain", "--topic", "hooks.kv.write_commited").err
    )
    assert run_at(endpoint, "hook", "explain").code == 2
    assert run_at(endpoint, "hook", "explain", "1", "--key", "k").code == 2


def test_a_handler_is_tested_on_past_events(endpoint: str, tmp_path: Path) -> None:
    """It works with the active definition, one from a file, and --run, which discards effects."""
    first, last = _put(endpoint, "a/4"), _put(endpoint, "b/4")
    span = f"{first}..{last}"
    counts = run_at(endpoint, "hook", "test", "audit", "--against", span, "--json").json["counts"]
    assert (counts["match"], counts["filter"]) == (1, 1)
    output = run_at(endpoint, "hook", "test", "audit", "--against", span).out
    assert f"{first}\thooks.kv.write_committed\ta/4" in output
    file = tmp_path / "new.toml"
    file.write_text(
        '[[handlers]]\nname = "fresh"\npattern = "hooks.kv.*"\ntype = "shell"\ncommand = ["cat"]\n'
    )
    fresh = ("hook", "test", "fresh", "--against", span)
    assert run_at(endpoint, *fresh, "--file", str(file), "--json").json["counts"]["match"] == 2
    assert 'did you mean "fresh"' in run_at(endpoint, "hook", "test", "frsh", "--against", "..",
                                         "--file", str(file)).err  # fmt: skip
    order = run_at(endpoint, "pub", "orders.made", "{}", "--key", "o7", "--json").json["revision"]
    span = f"{order}..{order}"
    ran = run_at(endpoint, "hook", "test", "note_order", "--against", span, "--run")
    assert (ran.code, f"{order}: would put handled/o7" in ran.out) == (0, True)
    assert run_at(endpoint, "hook", "test", "audit", "--against", "7").code == 2


def test_history_lists_failed_attempts(endpoint: str) -> None:
    """They are listed newest first, with the time, node and error."""
    run_at(endpoint, "pub", "orders.made", "{}", "--key", "bad", "--wait-for", "note_order")
    newest = run_at(endpoint, "hook", "history", "note_order", "--json").json["attempts"][0]
    assert (newest["outcome"], newest["node"]) == ("error", "solo")
    lines = run_at(endpoint, "hook", "history", "note_order", "--limit", "1").out.splitlines()
    assert len(lines) == 2
    assert "ValueError: no such order" + "!" * 200 in lines[1]  # piped output is not truncated
    run_at(endpoint, "pub", "orders.made", "{}", "--key", "refused", "--wait-for", "note_order")
    newest = run_at(endpoint, "hook", "history", "note_order", "--json").json["attempts"][0]
    assert newest["outcome"] == "effects_refused"
    assert newest["error"].startswith("revision_mismatch")
    line = run_at(endpoint, "hook", "history", "note_order", "--limit", "1").out.splitlines()[1]
    assert "\teffects_refused\t" in line


@pytest.mark.slow
def test_a_handler_is_disabled_and_enabled(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its events wait. Repeating a command is no error, and a typo gets a suggestion."""
    allow_slow_responses(monkeypatch, endpoint)
    disabled = run_at(endpoint, "hook", "disable", "audit", "--reason", "for a test")
    assert (disabled.code, disabled.out) == (0, "audit is disabled\n")
    assert run_at(endpoint, "hook", "disable", "audit").out == "audit was already disabled\n"
    output = [line.split() for line in run_at(endpoint, "hook", "info", "audit").out.splitlines()]
    assert ["timeout", "5s"] in output
    assert ["max_attempts", "4"] in output
    assert ["name", "audit"] not in output
    info = run_at(endpoint, "hook", "info", "audit", "--json").json
    assert (info["state"], info["disabled_reason"]) == ("disabled", "for a test")
    waiting = run_at(endpoint, "kv", "put", "a/5", "x", "--wait-for", "audit", "--timeout", "0.3")
    assert (waiting.code, "it is disabled" in waiting.err) == (3, True)
    assert 'did you mean "audit"' in run_at(endpoint, "hook", "enable", "adit").err
    assert run_at(endpoint, "hook", "enable", "audit").code == 0
    assert run_at(endpoint, "kv", "put", "a/5", "y", "--wait-for", "audit").code == 0
    assert run_at(endpoint, "hook", "enable", "audit", "--from", "earliest").code == 1
    assert "has handler" in run_at(endpoint, "hook", "forget", "audit").err


def test_a_trigger_on_a_user_topic_behaves_like_pub(endpoint: str, tmp_path: Path) -> None:
    """It accepts any bytes from the same sources as `pub`, and runs as the caller."""
    file = tmp_path / "payload"
    file.write_bytes(b"\xff\x00")
    for payload_args, stdin, content_type in (
        (("{no json",), "", "text/plain; charset=utf-8"),
        (('{"total": 5}',), "", "application/json"),
        (("-",), "from input", "text/plain; charset=utf-8"),
        (("--file", str(file)), "", "application/octet-stream"),
        (("--file", str(file), "--content-type", "image/png"), "", "image/png"),
        ((), "", "text/plain; charset=utf-8"),
    ):
        triggered = run("hook", "trigger", "orders.made", *payload_args, "--key", "t", "--json",
                   "--endpoints", endpoint, stdin=stdin)  # fmt: skip
        assert triggered.json["handlers"] == ["note_order"], triggered
        host, _, port = endpoint.rpartition(":")
        with blocking.open_client([(host, int(port))]) as client:
            event = client.event(triggered.json["revision"])
            assert event is not None
            assert (event.data[1], event.actor) == (content_type, "anonymous")
            assert client.wait_handled("note_order", event.revision).is_done


@pytest.mark.parametrize(
    "payload",
    ["[" * 2_000 + "1.25e0" + "]" * 2_000, '{"a": ' * 40_000 + "1.25" + "}" * 40_000],
    ids=["arrays", "objects"],
)
def test_a_deep_trigger_can_be_read_from_the_log(endpoint: str, payload: str) -> None:
    """One such event must not break the commands that include it."""
    triggered = run("hook", "trigger", "orders.deep", "-", "--content-type", "application/json",
                    "--json", "--endpoints", endpoint, stdin=payload)  # fmt: skip
    revision = str(triggered.json["revision"])
    for command, expected in (
        (("export", "--from-revision", revision), "1.25"),
        (("query", "--from-revision", revision, "--json"), "1.25"),
        (("query", "--from-revision", revision), "orders.deep"),
        (("get", revision), "1.25"),
    ):
        result = run("event", *command, "--endpoints", endpoint)
        assert (result.code, expected in result.out) == (0, True), result.err


@pytest.mark.parametrize(
    ("arguments", "code", "word"),
    [
        (("trigger", "hooks.kv.write_committed", "{no json"), 2, "usage"),
        (("trigger", "hooks.kv.write_committed", "[" * 20_000), 2, "usage"),
        (("trigger", "hooks.kv.write_committed", "{}", "--content-type", "a/b"), 2, "usage"),
        (("trigger", "hooks.kv.write_commited"), 1, "unknown_topic"),
        (("trigger", "nobody.cares", "x"), 1, "no_handler"),
        (("trigger", "orders.*", "x"), 2, "usage"),
        (("trigger", "orders.made", "x", "--key", "\udcff"), 2, "usage"),
        (("enable", "adit"), 1, "unknown_handler"),
        (("enable", "adit", "--from", "3"), 1, "unknown_handler"),
        (("enable", "audit", "--from", "3"), 1, "failed"),
        (("enable", "audit", "--from", "x"), 2, "usage"),
        (("disable", "adit"), 1, "unknown_handler"),
        (("forget", "adit"), 1, "unknown_handler"),
        (("forget", "audit"), 1, "handler_in_use"),
        (("disable", ""), 2, "usage"),
        (("disable", "x" * 5_000), 2, "usage"),
        (("info", "\udcff"), 2, "usage"),
        (("info", "adit"), 1, "unknown_handler"),
        (("history", "adit"), 1, "unknown_handler"),
        (("test", "adit", "--against", "1.."), 1, "unknown_handler"),
        (("replay", "adit", "1.."), 1, "unknown_handler"),
        (("explain", "1", "--handler", "adit"), 1, "unknown_handler"),
        (("events", "nothing"), 2, "usage"),
        (("enable",), 2, "usage"),
        (("enabel", "audit"), 2, "usage"),
    ],
)
def test_json_errors_have_a_code(
    endpoint: str, arguments: tuple[str, ...], code: int, word: str
) -> None:
    """The error is one JSON value with the exit code, the error code and a suggestion."""
    offline = arguments[0] in ("events", "enabel")
    ran = run("hook", *arguments, "--json", *([] if offline else ["--endpoints", endpoint]))
    error = json.loads(ran.err)
    assert (ran.code, error["exit"], error["code"], ran.out) == (code, code, word, "")
    if word == "unknown_handler":
        assert 'did you mean "audit"?' in error["error"]
    assert len(error["error"]) < 300


@pytest.mark.slow
def test_a_pause_survives_disabling_and_enabling(endpoint: str) -> None:
    """Each command undoes only its counterpart, and reports what still holds the handler."""
    assert run_at(endpoint, "group", "pause", "hook.stuck").code == 0
    assert run_at(endpoint, "hook", "disable", "stuck").code == 0
    assert _state(endpoint) == "disabled, paused"
    output = run_at(endpoint, "group", "describe", "hook.stuck", "--json").json
    assert (output["paused"], output["held"]) == (True, True)
    enabled = run_at(endpoint, "hook", "enable", "stuck")
    assert "stuck is still paused" in enabled.err
    assert _state(endpoint) == "paused"
    assert run_at(endpoint, "hook", "disable", "stuck").code == 0
    resumed = run_at(endpoint, "group", "resume", "hook.stuck")
    assert (resumed.out, "`cluster hook enable stuck`" in resumed.err) == (
        "hook.stuck is no longer paused\n",
        True,
    )
    assert run_at(endpoint, "group", "resume", "hook.stuck").code == 1
    assert _state(endpoint) == "disabled"
    assert run_at(endpoint, "hook", "enable", "stuck").err == ""
    assert _state(endpoint) == "enabled"


def _state(endpoint: str) -> str:
    return str(run_at(endpoint, "hook", "info", "stuck", "--json").json["state"])


def test_publish_topics_is_a_cluster_setting(endpoint: str) -> None:
    """It can be set, shown and reset, and `explain` reports it."""
    try:
        chosen = run_at(endpoint, "hook", "settings", "--publish-topics", "hooks.cluster.*")
        assert chosen.out == "publish_topics  hooks.cluster.*\n"
        revision = _put(endpoint, "a/6")
        assert "publish_topics hides" in run_at(endpoint, "hook", "explain", str(revision)).out
    finally:
        everything = run_at(endpoint, "hook", "settings", "--publish-all", "--json")
    assert everything.json["publish_topics"] == []
    assert run_at(endpoint, "hook", "settings", "--publish-topics", "hooks.kvv.*").code == 2
    assert run_at(endpoint, "hook", "settings", "--publish-topics", "orders.>").code == 2


def test_a_range_is_replayed_to_a_handler(endpoint: str) -> None:
    """Each matching event is handled once more, as a new event."""
    order = ("pub", "orders.made", "{}", "--key", "r1", "--wait-for", "note_order", "--json")
    first = run_at(endpoint, *order).json["revision"]
    ran = run_at(endpoint, "hook", "replay", "note_order", f"{first}..", "--key", "r1", "--wait")
    assert (ran.code, ran.out.endswith(": 1 event\n")) == (0, True)
    query = ("event", "query", "--pattern", "hooks.group.event_replayed", "--limit", "1", "--json")
    revision = int(run_at(endpoint, *query).json["id"].rpartition("-")[2])
    host, _, port = endpoint.rpartition(":")
    with blocking.open_client([(host, int(port))]) as client:
        assert client.wait_handled("note_order", revision).is_done
        assert client.hooks.history("note_order", 1)["attempts"][0]["revision"] == revision


@pytest.mark.slow
def test_a_replay_reports_events_removed_by_retention(endpoint: str) -> None:
    """A range that is gone is an error, and a partial one a warning. "earliest" gets neither."""
    revisions = [
        run_at(endpoint, "pub", "orders.made", "{}", "--key", f"g{number}", "--json").json[
            "revision"
        ]
        for number in range(4)
    ]
    order = ("pub", "orders.made", "{}", "--key", "g4", "--wait-for", "note_order")
    assert run_at(endpoint, *order).code == 0
    first, last = revisions[0], revisions[-1]

    def replayed(place: str) -> CommandResult:
        return run_at(endpoint, "hook", "replay", "note_order", place, "--wait")

    assert run_at(endpoint, "retention", "set", "orders.>", "--max-events", "2").code == 0
    wait_until_trimmed(endpoint, "orders.>", revisions[2])
    try:
        kept = revisions[2] + 1
        gone = replayed(f"{first}..{revisions[2]}")
        assert (gone.code, gone.out) == (1, "")
        assert "the whole range is gone" in gone.err
        assert f"before revision {kept}" in gone.err
        part = replayed(f"{first}..{last}")
        assert (part.code, part.out.endswith(": 1 event\n")) == (0, True)
        assert f"before revision {kept}; the range now starts at {last}" in part.err
        by_age = replayed("1h..")
        assert (by_age.code, f"before revision {kept}" in by_age.err) == (0, True)
        for place in (f"..{last}", f"{last}..{last}"):
            whole = replayed(place)
            assert (whole.code, whole.out.endswith(": 1 event\n")) == (0, True)
            assert "retention" not in whole.err
        span = ("--from", str(first), "--to", str(revisions[2]))
        same = run_at(endpoint, "event", "replay", "hook.note_order", *span)
        assert (same.code, "the whole range is gone" in same.err) == (1, True)
    finally:
        assert run_at(endpoint, "retention", "delete", "orders.>").code == 0


def test_the_catalogue_needs_no_cluster() -> None:
    """It lists all types, shows the fields of one, and rejects a misspelt one."""
    listed = run("hook", "events").out
    assert "hooks.kv.write_committed\t" in listed
    assert (
        "previous_revision\tinteger|null" in run("hook", "events", "hooks.kv.write_committed").out
    )
    schemas = run("hook", "events", "hooks.kv.*", "--json").json["events"]
    assert [each["schema"]["title"] for each in schemas] == [each["topic"] for each in schemas]
    assert run("hook", "events", "hooks.kvv.*").code == 2


@pytest.mark.slow
def test_handlers_are_validated_without_a_node(tmp_path: Path) -> None:
    """Files, modules and directories are checked. Problems are listed with exit code 2."""
    good = '[[handlers]]\nname = "h"\npattern = "orders.*"\ntype = "shell"\ncommand = ["cat"]\n'
    (tmp_path / "good.toml").write_text(good)
    assert run("hook", "validate", str(tmp_path / "good.toml")).code == 0
    (tmp_path / "module.py").write_text(MODULE)
    assert run("hook", "validate", str(tmp_path / "module.py")).code == 0
    assert run("hook", "validate", str(tmp_path)).out.endswith(": ok, 2 handlers: h, note_order\n")
    (tmp_path / "bad.toml").write_text(good.replace("pattern", "patern"))
    invalid = run("hook", "validate", str(tmp_path), "--json")
    assert invalid.code == 2
    assert any("patern" in problem for problem in invalid.json["problems"])
    assert run("hook", "validate", str(tmp_path / "nothing.toml")).code == 2


def test_the_blocking_client_has_the_handler_methods(endpoint: str) -> None:
    """A program can wait for, enable, disable and inspect handlers."""
    host, _, port = endpoint.rpartition(":")
    address: Endpoint = (host, int(port))
    with blocking.open_client([address]) as client:
        revision = client.put("a/8", b"x")
        assert client.wait_handled("audit", revision).is_done
        assert client.wait_handled("note_order", revision).state == "no_match"
        assert client.hooks.disable("audit") is True
        assert client.hooks.enable("audit") is True
        assert client.hooks.enable("audit") is False
        with pytest.raises(Rejected, match="did you mean"):
            client.wait_handled("adit", revision)
        with pytest.raises(Timeout):
            client.wait_handled("audit", revision + 1_000, timeout="50ms")
        explained = client.hooks.explain(revision, handler="audit")
        assert explained["handlers"][0]["stage"] == "done"
        assert client.hooks.history("audit", 1)["attempts"][0]["revision"] == revision


@pytest.mark.parametrize(
    "name",
    [
        name
        for name, row in REQUESTS.items()
        if name.startswith("hooks.") and row.kind is not Kind.ONE_WAY
    ],
)
def test_malformed_arguments_get_an_error_response(endpoint: str, name: str) -> None:
    """The node rejects anything invalid and keeps running."""
    host, _, port = endpoint.rpartition(":")
    invalid: list[list[Any]] = [[[1], {1: 2}, [], []], [1.5, "x", -1, 7], [None] * 9]
    if any(not argument.is_optional for argument in REQUESTS[name].arguments):
        invalid.append([])
    with blocking.open_client([(host, int(port))]) as client:
        for arguments in invalid:
            with pytest.raises(Malformed):
                client.request(name, arguments)
        with pytest.raises(UnknownRequest):
            client.request(f"{name}s")
        assert client.request("ping") is None


def test_a_condition_is_shown_once_for_all_groups(capsys: pytest.CaptureFixture[str]) -> None:
    """A handler with node scope has a group per node, but only one condition."""
    rows = [
        {"handler": "h", "group": f"hook.h@{node}", "stage": "no_match", "node": node,
         "decision": "filter", "clauses": [["event.hops > 1", False]], "because": None,
         "attempt": None, "attempts": []}
        for node in ("a", "b")
    ]  # fmt: skip
    event = {"revision": 1, "topic": "t", "key": None, "triggered": False, "replayed": False}
    out = Output(as_json=False)
    cli = Cli(out, addresses=[], tls=None, certificate=None, timeout_s=1.0)
    _show_explanation(cli, {"event": event, "handlers": rows}, whole=True)
    assert capsys.readouterr().out.count("the condition of h") == 1


def test_doctor_prints_brackets_literally(capsys: pytest.CaptureFixture[str]) -> None:
    """Brackets in error positions and section names are not markup."""
    detail = "a: /d/x.py: ZeroDivisionError [/d/x.py:1 <module>], see [hooks.shell]"
    _show(Output(as_json=False), [Finding("handlers", "problem", detail)])
    assert capsys.readouterr().out.startswith(f"problem   handlers: {detail}\n")


def test_doctor_reports_handler_problems() -> None:
    """It reports node errors, dead letters, orphaned handlers and files that failed to load."""
    healthy = {"handler": "h", "problem": None, "state": "enabled", "members": 1,
             "dead_letters_held": 0, "scope": "cluster"}  # fmt: skip
    settings: dict[str, Any] = {"load_problems": [], "differing": []}
    assert [finding.level for finding in handler_findings([healthy], settings)] == ["ok"]
    found = [
        *handler_findings([{**healthy, "problem": "a: no such command"}], settings),
        *handler_findings([{**healthy, "dead_letters_held": 3}], settings),
        *handler_findings([{**healthy, "state": "removed"}], settings),
        *handler_findings([{**healthy, "members": 0}], settings),
        *handler_findings(
            [], {**settings, "load_problems": [{"node": "a", "name": "m", "problem": "p"}]}
        ),
    ]
    assert [f.level for f in found if f.level != "ok"] == [
        "problem", "warning", "warning", "warning", "problem",
    ]  # fmt: skip
    unread = {"node": "a", "name": "/d/x.py", "problem": "/d/x.py: SyntaxError"}
    (finding,) = handler_findings([healthy], {**settings, "load_problems": [unread]})
    assert (finding.level, finding.detail) == ("problem", "a: /d/x.py: SyntaxError")
    assert "cluster dlq list hook.h" in json.dumps([finding.remedy for finding in found])
    finding, _ = handler_findings([{**healthy, "dead_letters_held": 3, "scope": "node"}], settings)
    assert finding.remedy == "cluster hook info h"
