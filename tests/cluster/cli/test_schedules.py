"""Schedules from the command line, against a real node."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.cli_node import Ran, run, running_node
from tests.waiting import until_sync


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a single node."""
    with running_node(tmp_path_factory.mktemp("node")) as address:
        yield address


def _on(endpoint: str, *arguments: str) -> Ran:
    return run(*arguments, "--endpoints", endpoint)


def test_a_schedule_from_a_configuration_file(tmp_path: Path) -> None:
    """It exists from the start, and only its configuration entry can remove it."""
    entry = '[[hooks.schedules]]\nname = "{}"\nwhen = "{}"\npublish = "ticks.now"\n'
    listed = "schedule", "list", "--json"
    with running_node(tmp_path, entry.format("tick", "1s") + entry.format("tock", "1h")) as address:
        _on(address, "sub", "ticks.>", "--from", "earliest", "--count", "1")
        shown = _on(address, "schedule", "show", "tick").out
        assert "configured on   solo" in shown
        refused = _on(address, "schedule", "remove", "tick")
        assert (refused.code, "change it there" in refused.err) == (1, True)
    with running_node(tmp_path, entry.format("tock", "2h")) as address:
        until_sync(lambda: len(_on(address, *listed).json["schedules"]) == 1)
        (tock,) = _on(address, *listed).json["schedules"]
        assert tock["name"] == "tock"


def test_a_crontab_becomes_schedules_and_handlers(endpoint: str, tmp_path: Path) -> None:
    """A second import updates changed lines and reports deleted ones."""
    crontab, handlers = tmp_path / "crontab", tmp_path / "cron.toml"
    crontab.write_bytes(
        b"\xef\xbb\xbfPATH=/bin\r\n0 2 * * * /opt/backup.sh\r\n@daily tidy\r\n61 * * * * x"
    )
    asked = "schedule", "import", str(crontab), "--zone", "Europe/Riga"
    offline = run(*asked, "--dry-run", environment={"XDG_STATE_HOME": str(tmp_path)})
    assert (offline.code, "would be made" in offline.out) == (0, True)
    made = _on(endpoint, *asked, "--handlers", str(handlers), "--json").json["lines"]
    assert [line["result"] for line in made] == [
        "PATH: for the commands below", "made", "made", 'left out: cron: "61 * * * *": bad minute',
    ]  # fmt: skip
    told = run("hook", "validate", str(handlers))
    assert "2 handlers: cron.backup, cron.tidy" in told.out
    assert _on(endpoint, *asked, "--handlers", str(handlers)).code == 1, "it may have been edited"
    crontab.write_text("0 3 * * * /opt/backup.sh")
    again = _on(endpoint, *asked)
    assert ("changed" in again.out, "not in this file: cron.tidy" in again.err) == (True, True)
    _on(endpoint, "schedule", "add", "cron.backup", "1h", "--put", "k")
    assert "another schedule has this name" in _on(endpoint, *asked).out
    for name in ("cron.backup", "cron.tidy"):
        _on(endpoint, "schedule", "remove", name)


def test_a_schedule_fires_by_itself(endpoint: str) -> None:
    """Its event identifies the firing."""
    added = _on(endpoint, "schedule", "add", "tick", "1s", "--publish", "ticks.now", "--times", "2")
    assert added.out.splitlines()[0] == "added: tick"
    assert len(added.out.splitlines()) == 4, "a title and two times"
    _on(endpoint, "sub", "ticks.>", "--from", "earliest", "--count", "2")
    (shown,) = _on(endpoint, "schedule", "list", "--json").json["schedules"]
    assert (shown["name"], shown["fired"], shown["slot_ms"]) == ("tick", 2, None)
    _on(endpoint, "schedule", "remove", "tick")


def test_the_life_of_a_schedule(endpoint: str) -> None:
    """Add, show, run, backfill, pause, resume, change and remove."""
    add = ("schedule", "add", "nightly", "30 2 * * *", "--zone", "America/New_York")
    added = _on(endpoint, *add, "--put", "due", "--payload", "yes")
    assert (added.code, len(added.out.splitlines())) == (0, 7)
    assert _on(endpoint, "schedule", "run", "nightly").out == "done: nightly\n"
    assert _on(endpoint, "kv", "get", "due").out == "yes\n"
    filled = _on(endpoint, "schedule", "backfill", "nightly", "--from", "72h", "--json").json
    assert filled["done"] == 3
    assert _on(endpoint, "schedule", "pause", "nightly").out == "paused: nightly\n"
    assert _on(endpoint, "schedule", "next", "nightly", "--json").json["next_ms"] == []
    assert _on(endpoint, "schedule", "resume", "nightly").out == "resumed: nightly\n"
    assert len(_on(endpoint, "schedule", "next", "nightly", "--json").json["next_ms"]) == 5
    assert _on(endpoint, *add, "--put", "due").out.startswith("changed: nightly")
    assert "runs as         anonymous" in _on(endpoint, "schedule", "show", "nightly").out
    assert _on(endpoint, "schedule", "remove", "nightly").out == "removed: nightly\n"


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["0 0 31 2 *", "--publish", "a"], "day-of-month"),
        (["1h"], "--publish TOPIC, --put KEY"),
        (["1h", "--publish", "a", "--missed", "some"], "latest, all, none"),
        (["@daily", "--publish", "a", "--zone", "Nowhere"], "unknown time zone"),
        (["@daily", "--publish", "a", "--zone", "Berlin"], 'did you mean "Europe/Berlin"'),
        (["@dialy", "--publish", "a"], 'did you mean "@daily"'),
        (["2001-01-01T00:00", "--publish", "a"], "would never fire"),
    ],
)
def test_a_schedule_that_never_fires_is_rejected(
    endpoint: str, arguments: list[str], told: str
) -> None:
    """Nothing is stored."""
    refused = _on(endpoint, "schedule", "add", "never", *arguments)
    assert refused.code != 0
    assert told in refused.err
    assert "never" not in _on(endpoint, "schedule", "list").out
