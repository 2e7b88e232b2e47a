"""Retention rules, dead letters and replays from the command line, against a real node."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import trio

from cluster.cli.console.quantities import show_size
from tests.cluster.cli.trimmed import wait_until_trimmed
from tests.harness.cli_node import run, run_at
from tremula.client import open_trio_client
from tremula.net.address import parse_address


def _request(endpoint: str, name: str, *arguments: Any) -> Any:
    async def send() -> Any:
        async with open_trio_client([parse_address(endpoint)]) as client:
            return await client.request(name, arguments)

    return trio.run(send)


def _dead_letter(endpoint: str, group: str, payloads: list[str]) -> list[int]:
    """Publish to the group's topic, and dead-letter every event."""
    _request(endpoint, "group.define", group, f"{group}.>", 1, "latest", 1)
    _request(endpoint, "group.join", group, "m", 60_000)
    revisions = [
        run_at(endpoint, "pub", f"{group}.x", text, "--key", "k", "--json").json["revision"]
        for text in payloads
    ]
    described = _request(endpoint, "group.describe", group)
    token = described["partitions"][0]["token"]
    letters = [[revision, 2, f"no {revision}\nat all"] for revision in revisions]
    item = [0, token, revisions[-1], [], False, 0, letters]
    assert _request(endpoint, "group.checkpoint", group, "m", [item], []) == []
    return revisions


@pytest.mark.slow
def test_a_rule_is_set_applied_and_deleted(endpoint: str) -> None:
    """The newest events stay, lagging readers get an error, and the table shows the removals."""
    revisions = [
        run_at(endpoint, "pub", "kept.few", str(number), "--json").json["revision"]
        for number in range(5)
    ]
    set_ = run_at(endpoint, "retention", "set", "kept.*", "--max-age", "7d", "--max-events", "2")
    assert (set_.code, set_.out) == (0, "set: kept.*\n")
    rule = wait_until_trimmed(endpoint, "kept.*", revisions[2])
    assert (rule["max_age_ms"], rule["max_events"], rule["events"]) == (604_800_000, 2, 2)
    table = run_at(endpoint, "retention", "list").out.splitlines()
    assert table[0].split("\t")[:3] == ["pattern", "max_age", "max_events"]
    assert any(line.startswith("kept.*\t7d\t2\t-\t2\t") for line in table)

    late = run_at(
        endpoint, "sub", "kept.few", "--from", str(revisions[0]), "--count", "1", "--json"
    )
    assert (late.code, json.loads(late.err)["code"]) == (1, "compacted")
    remaining = run_at(
        endpoint, "sub", "kept.few", "--from", "earliest", "--count", "2", "--json"
    ).out
    assert [json.loads(line)["data"] for line in remaining.splitlines()] == [3, 4]

    replaced = run_at(endpoint, "retention", "set", "kept.*", "--max-events", "3")
    assert re.findall(r"removed (.*);", replaced.err) == ["--max-age 7d"]
    assert run_at(endpoint, "retention", "set", "kept.*", "--forever").out == "changed: kept.*\n"
    assert run_at(endpoint, "retention", "delete", "kept.*").code == 0
    gone = run_at(endpoint, "retention", "delete", "kept.*", "--json")
    assert (gone.code, json.loads(gone.err)["code"]) == (1, "unknown_rule")


def test_the_cap_is_set_and_removed(endpoint: str) -> None:
    """It is listed last."""
    assert run_at(endpoint, "retention", "cap", "--max-bytes", "10GiB").code == 0
    assert "(whole log)\t-\t-\t10GiB" in run_at(endpoint, "retention", "list").out
    replaced = run_at(endpoint, "retention", "cap", "--max-events", "1000000")
    assert "removed --max-bytes 10GiB" in replaced.err
    assert run_at(endpoint, "retention", "cap", "--off").out == "the whole log has no cap\n"
    assert run_at(endpoint, "retention", "list", "--json").json == {"rules": []}


@pytest.mark.parametrize(
    "arguments",
    [
        ("retention", "set", "a..b", "--max-age", "1d"),
        ("retention", "set", "a"),
        ("retention", "set", "a", "--forever", "--max-events", "5"),
        ("retention", "set", "a", "--max-age", "soon"),
        ("retention", "set", "a", "--max-bytes", "5 MB"),
        ("retention", "cap"),
        ("retention", "cap", "--off", "--max-events", "5"),
        ("dlq", "redrive", "g"),
        ("dlq", "purge", "g", "5", "--all"),
        ("event", "replay", "g", "--from", "sometime"),
        ("event", "replay", "g", "--from", "1", "--pattern", "a..b"),
    ],
)
def test_invalid_arguments_are_usage_errors(endpoint: str, arguments: tuple[str, ...]) -> None:
    """The command exits with code 2 and changes nothing."""
    assert run_at(endpoint, *arguments).code == 2


@pytest.mark.slow
def test_a_dead_letter_is_shown_edited_and_redriven(endpoint: str, tmp_path: Path) -> None:
    """Each step is checked as text and as JSON."""
    first, second, third = _dead_letter(endpoint, "repair", ["one", '{"a": 1}', "three"])
    table = run_at(endpoint, "dlq", "list", "repair").out.splitlines()
    assert table[0].startswith("revision\ttopic\tkey")
    assert table[1].startswith(f"{first}\trepair.x\tk\t-\t2\t0\t")
    assert table[1].endswith(f"\tno {first}\\nat all")
    listed = run_at(endpoint, "dlq", "list", "repair", "--limit", "2", "--json").json
    assert ([letter["revision"] for letter in listed["letters"]], listed["more"]) == (
        [first, second],
        True,
    )

    letter_details = run_at(endpoint, "dlq", "show", "repair", str(second), "--json").json
    assert (letter_details["event"]["data"], letter_details["error"]) == (
        {"a": 1},
        f"no {second}\nat all",
    )
    assert run_at(endpoint, "dlq", "show", "repair", str(first), "--raw").out == "one"
    assert "repair.x" in run_at(endpoint, "dlq", "show", "repair", str(first)).out
    assert run_at(endpoint, "dlq", "show", "repair", "999999").code == 1

    exported = run_at(endpoint, "dlq", "export", "repair").out.splitlines()
    assert [json.loads(line)["event"]["data"] for line in exported] == ["one", {"a": 1}, "three"]
    file = tmp_path / "letters.ndjson"
    assert run_at(endpoint, "dlq", "export", "repair", "--file", str(file)).code == 0
    assert file.read_text().splitlines() == exported
    assert run_at(endpoint, "dlq", "export", "nobody").code == 1

    edit = ("dlq", "edit", "repair")
    assert run_at(endpoint, *edit, str(first), "-", stdin="from input").code == 0
    (tmp_path / "payload").write_bytes(b"\xff\x00")
    from_file = (str(third), "--file", str(tmp_path / "payload"), "--header", "by=me")
    assert run_at(endpoint, *edit, *from_file).code == 0
    for header in ("why=typo", "team=a", "why="):
        assert run_at(endpoint, *edit, str(third), "3", "--header", header).code == 0
    shown = run_at(endpoint, "dlq", "show", "repair", str(third), "--json").json
    assert json.loads(shown["event"]["headers"]) == {"by": "me", "team": "a"}
    assert run_at(endpoint, *edit, str(second), '{"a": 2}').code == 0
    edited = run_at(endpoint, "dlq", "show", "repair", str(second), "--json").json
    assert (edited["edited"], edited["event"]["data"]) == (True, {"a": 2})

    redriven = run_at(endpoint, "dlq", "redrive", "repair", str(second), "--json").json
    assert redriven["redriven"][0][0] == second
    missing = run_at(endpoint, "dlq", "redrive", "repair", str(second))
    assert (missing.code, "not redriven" in missing.err) == (1, True)
    everything = run_at(endpoint, "dlq", "redrive", "repair", "--all", "--json").json
    assert [revision for revision, _ in everything["redriven"]] == [first, third]
    assert run_at(endpoint, "dlq", "list", "repair", "--json").json == {
        "letters": [],
        "more": False,
    }


def test_dead_letters_are_purged(endpoint: str) -> None:
    """They can be purged by revision or with --all."""
    first, *_ = _dead_letter(endpoint, "waste", ["1", "2", "3"])
    assert run_at(endpoint, "dlq", "purge", "waste", str(first)).out == "1 purged\n"
    assert run_at(endpoint, "dlq", "purge", "waste", str(first)).code == 1
    assert run_at(endpoint, "dlq", "purge", "waste", "--all", "--json").json["purged"] == 2
    assert run_at(endpoint, "dlq", "purge", "waste", "--all").out == "0 purged\n"


def test_a_replay_is_started_watched_and_cancelled(endpoint: str) -> None:
    """Events are redelivered with a mark, and a slow replay can be cancelled."""
    _request(endpoint, "group.define", "again", "again.>", 1, "latest", 1)
    revisions = [
        run_at(endpoint, "pub", "again.x", str(number), "--json").json["revision"]
        for number in range(3)
    ]
    start = str(revisions[1])
    done = run_at(endpoint, "event", "replay", "again", "--from", start, "--wait", "--json").json
    assert (done["state"], done["emitted"]) == ("done", 2)
    by_time = run_at(endpoint, "event", "replay", "again", "--from", "1h", "--wait", "--json").json
    assert by_time["emitted"] == 3

    _request(endpoint, "publish_batch", [["again.x", None, b""]] * 100)  # a second for each
    slow = run_at(
        endpoint, "event", "replay", "again", "--from", "earliest", "--rate", "1", "--json"
    ).json
    cancel = ("event", "replay-cancel", str(slow["id"]))
    assert run_at(endpoint, *cancel).out == "cancelled\n"
    assert run_at(endpoint, *cancel, "--json").json["cancelled"] is False
    table = run_at(endpoint, "event", "replays").out.splitlines()
    assert table[0].startswith("id\tgroup\tstate")
    assert table[-1].startswith(f"{slow['id']}\tagain\tcancelled\t1\t")
    assert run_at(endpoint, "event", "replay", "nobody", "--from", "1").code == 1
    assert run_at(endpoint, "event", "replay", "again", "--from", "5", "--to", "2").code == 1


def test_sizes_are_shown_in_the_largest_unit_that_fits() -> None:
    """The unit is binary and divides the size."""
    assert [show_size(size) for size in (7, 2048, 3 << 20, 0)] == ["7B", "2KiB", "3MiB", "0B"]


@pytest.mark.parametrize(
    ("option", "value", "reason"),
    [
        ("--max-age", "5", "a duration like 90s"),
        ("--max-age", "0d", "too small"),
        ("--max-bytes", "5MiBs", "a size like 1000"),
    ],
)
def test_invalid_quantities_are_rejected(option: str, value: str, reason: str) -> None:
    """An unknown unit is an error that says what is accepted."""
    refused = run("retention", "set", "a.>", option, value)
    assert (refused.code, reason in refused.err) == (2, True)


def test_a_redrive_reports_superseded_changes(endpoint: str) -> None:
    """Leaving them is no failure. They can then be forced or purged."""
    _request(endpoint, "group.define", "mirror", "hooks.kv.>", 1, "latest", 1)
    _request(endpoint, "group.join", "mirror", "m", 60_000)
    dead = [_request(endpoint, "put", key, b"old") for key in "abc"]
    floor = max(_request(endpoint, "put", "a", b"new"), _request(endpoint, "delete", "b"))
    token = _request(endpoint, "group.describe", "mirror")["partitions"][0]["token"]
    row = [0, token, floor, [], False, 2, [[revision, 1, "down"] for revision in dead]]
    assert _request(endpoint, "group.checkpoint", "mirror", "m", [row], []) == []

    redriven = run_at(endpoint, "dlq", "redrive", "mirror", "--all")
    assert (redriven.code, redriven.out) == (0, "1 redriven, 2 superseded\n")
    assert "--force" in redriven.err
    again = run_at(endpoint, "dlq", "redrive", "mirror", "--all", "--json").json
    assert again["superseded"] == again["not_redriven"] == dead[:2]
    forced = run_at(endpoint, "dlq", "redrive", "mirror", str(dead[0]), "--force")
    assert forced.out == "1 redriven\n"
    assert run_at(endpoint, "dlq", "purge", "mirror", "--superseded").out == "1 purged\n"
