"""Schedules from the command line, against a real node."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.harness.cli_node import run, run_at, running_node
from tests.harness.waiting import until_sync


def test_a_configured_schedule_follows_its_file(tmp_path: Path) -> None:
    """It exists from the start, and only its configuration entry can remove it."""
    entry = '[[hooks.schedules]]\nname = "{}"\nwhen = "{}"\npublish = "ticks.now"\n'
    listed = "schedule", "list", "--json"
    with running_node(tmp_path, entry.format("tick", "1s") + entry.format("tock", "1h")) as address:
        run_at(address, "sub", "ticks.>", "--from", "earliest", "--count", "1")
        details = run_at(address, "schedule", "show", "tick").out
        assert "configured on   solo" in details
        refused = run_at(address, "schedule", "remove", "tick")
        assert (refused.code, "change it there" in refused.err) == (1, True)
    with running_node(tmp_path, entry.format("tock", "2h")) as address:
        until_sync(lambda: len(run_at(address, *listed).json["schedules"]) == 1)
        (tock,) = run_at(address, *listed).json["schedules"]
        assert tock["name"] == "tock"


@pytest.mark.slow
def test_a_crontab_becomes_schedules_and_handlers(endpoint: str, tmp_path: Path) -> None:
    """A second import updates changed lines and reports deleted ones."""
    crontab, handlers = tmp_path / "crontab", tmp_path / "cron.toml"
    crontab.write_bytes(
        b"\xef\xbb\xbfPATH=/bin\r\n0 2 * * * /opt/backup.sh\r\n@daily tidy\r\n61 * * * * x"
    )
    command = "schedule", "import", str(crontab), "--zone", "Europe/Riga"
    offline = run(*command, "--dry-run", environment={"XDG_STATE_HOME": str(tmp_path)})
    assert (offline.code, "would be made" in offline.out) == (1, True)
    imported = run_at(endpoint, *command, "--handlers", str(handlers), "--json").json["lines"]
    assert [line["result"].partition(": expected")[0] for line in imported] == [
        "PATH: for the commands below", "made", "made", 'left out: cron: "61 * * * *": bad minute',
    ]  # fmt: skip
    validated = run("hook", "validate", str(handlers))
    assert "2 handlers: cron.backup, cron.tidy" in validated.out
    assert run_at(endpoint, *command, "--handlers", str(handlers)).code == 1, (
        "it may have been edited"
    )
    crontab.write_text("0 3 * * * /opt/backup.sh")
    again = run_at(endpoint, *command)
    assert ("changed" in again.out, "not in this file: cron.tidy" in again.err) == (True, True)
    run_at(endpoint, "schedule", "add", "cron.backup", "1h", "--put", "k")
    assert "another schedule has this name" in run_at(endpoint, *command).out
    for name in ("cron.backup", "cron.tidy"):
        run_at(endpoint, "schedule", "remove", name)


@pytest.mark.slow
def test_a_schedule_fires_by_itself(endpoint: str) -> None:
    """Its event identifies the firing."""
    added = run_at(
        endpoint, "schedule", "add", "tick", "1s", "--publish", "ticks.now", "--times", "2"
    )
    assert added.out.splitlines()[0] == "added: tick"
    run_at(endpoint, "sub", "ticks.>", "--from", "earliest", "--count", "2")
    (details,) = run_at(endpoint, "schedule", "list", "--json").json["schedules"]
    assert (details["name"], details["fired"], details["slot_ms"]) == ("tick", 2, None)
    again = run_at(
        endpoint, "schedule", "add", "tick", "1s", "--publish", "ticks.now", "--times", "2"
    )
    assert again.out.splitlines()[0] == "unchanged: tick"
    assert run_at(endpoint, "schedule", "list", "--json").json["schedules"] == [details]
    run_at(endpoint, "schedule", "remove", "tick")
    # With a short interval, the first time could pass before it is listed.
    added = run_at(endpoint, "schedule", "add", "tock", "1h", "--put", "tock", "--times", "2")
    assert len(added.out.splitlines()) == 4, "a title and two times"
    run_at(endpoint, "schedule", "remove", "tock")


def test_a_single_time_can_be_added_again_after_it_fired(endpoint: str) -> None:
    """A program that adds it at every start does not begin to fail."""
    add: list[str] = []

    def is_added() -> bool:  # retried, because the time may pass before the request arrives
        when = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
        add[:] = "schedule", "add", "once", when, "--put", "once"
        return run_at(endpoint, *add).code == 0

    until_sync(is_added)
    until_sync(lambda: run_at(endpoint, "kv", "get", "once").code == 0)
    assert run_at(endpoint, *add).out.startswith("unchanged: once")
    run_at(endpoint, "schedule", "remove", "once")


def test_schedule_lifecycle(endpoint: str) -> None:
    """A schedule can be added, shown, run, backfilled, paused, resumed, changed and removed."""
    add = ("schedule", "add", "nightly", "30 2 * * *", "--zone", "America/New_York")
    added = run_at(endpoint, *add, "--put", "due", "--payload", "yes")
    assert (added.code, len(added.out.splitlines())) == (0, 7)
    assert run_at(endpoint, "schedule", "run", "nightly").out == "done: nightly\n"
    assert run_at(endpoint, "kv", "get", "due").out == "yes\n"
    backfilled = run_at(endpoint, "schedule", "backfill", "nightly", "--from", "72h", "--json").json
    assert backfilled["done"] == 3
    assert run_at(endpoint, "schedule", "pause", "nightly").out == "paused: nightly\n"
    assert run_at(endpoint, "schedule", "next", "nightly", "--json").json["next_ms"] == []
    assert run_at(endpoint, "schedule", "resume", "nightly").out == "resumed: nightly\n"
    assert len(run_at(endpoint, "schedule", "next", "nightly", "--json").json["next_ms"]) == 5
    assert run_at(endpoint, *add, "--put", "due").out.startswith("changed: nightly")
    assert "runs as         anonymous" in run_at(endpoint, "schedule", "show", "nightly").out
    assert run_at(endpoint, "schedule", "remove", "nightly").out == "removed: nightly\n"


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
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
    endpoint: str, arguments: list[str], expected_text: str
) -> None:
    """Nothing is stored."""
    refused = run_at(endpoint, "schedule", "add", "never", *arguments)
    assert refused.code != 0
    assert expected_text in refused.err
    assert "never" not in run_at(endpoint, "schedule", "list").out
