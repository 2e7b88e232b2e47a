"""Capture rules from the command line, and their effect on readers, against a real node."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cli_node import run_at, running_node

SEED = '[[hooks.capture]]\nprefix = "seeded/"\nmode = "none"\n'


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a single node whose configuration has a capture rule."""
    with running_node(tmp_path_factory.mktemp("node"), SEED) as address:
        yield address


def test_rules_are_set_listed_and_deleted(endpoint: str) -> None:
    """A rule applies as soon as the command exits."""
    ran = run_at(endpoint, "hook", "capture", "set", "a/", "truncated", "--bytes", "2KiB", "--json")
    assert ran.json == {"prefix": "a/", "mode": "truncated", "changed": True}
    again = run_at(endpoint, "hook", "capture", "set", "a/", "truncated", "--bytes", "2048")
    assert "unchanged" in again.out
    rules = run_at(endpoint, "hook", "capture", "list", "--json").json["rules"]
    assert {"prefix": "a/", "mode": "truncated", "bytes": 2048} in rules
    assert "2KiB" in run_at(endpoint, "hook", "capture", "list").out
    assert run_at(endpoint, "hook", "capture", "delete", "a/").code == 0
    rules = run_at(endpoint, "hook", "capture", "list", "--json").json["rules"]
    assert "a/" not in [rule["prefix"] for rule in rules]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("set", "a/", "hsah"), 'did you mean "hash"?'),
        (("set", "a/", "hash", "--bytes", "1KiB"), "--bytes requires the mode truncated"),
        (("delete", "nothing/"), 'there is no capture rule for "nothing/"'),
    ],
)
def test_invalid_rules_are_rejected(
    endpoint: str, arguments: tuple[str, ...], complaint: str
) -> None:
    """The error names the problem."""
    ran = run_at(endpoint, "hook", "capture", *arguments)
    assert ran.code != 0
    assert complaint in " ".join(ran.err.replace("│", " ").split())


def test_all_readers_omit_an_uncaptured_value(endpoint: str, tmp_path: Path) -> None:
    """Read, query, watch and export: the size and the mode in place of the value, and no
    stumbling; the store has the value."""
    assert run_at(endpoint, "hook", "capture", "set", "s/", "hash").code == 0
    assert run_at(endpoint, "kv", "put", "s/k", "geheim").code == 0
    assert run_at(endpoint, "kv", "get", "s/k").out.strip() == "geheim"
    reads = (
        ("event", "query", "--pattern", "hooks.kv.>", "--json"),
        ("event", "query", "--pattern", "hooks.kv.>"),
        ("kv", "watch", "s/", "--from", "earliest", "--count", "1"),
        ("kv", "watch", "s/", "--from", "earliest", "--count", "1", "--json"),
        ("event", "export", "--file", str(tmp_path / "events.ndjson")),
    )
    for arguments in reads:
        ran = run_at(endpoint, *arguments)
        assert ran.code == 0, ran.err
        assert "geheim" not in ran.out
    exported = [json.loads(line) for line in (tmp_path / "events.ndjson").read_text().splitlines()]
    (event,) = [event for event in exported if event.get("subject") == "s/k"]
    assert event["data"]["value"] is None
    assert (event["data"]["value_capture"], event["data"]["value_size_bytes"]) == ("hash", 6)
