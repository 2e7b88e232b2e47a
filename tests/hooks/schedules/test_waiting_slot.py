"""A slot whose time has come fires or counts as skipped, wherever its schedule is defined."""

from typing import Any

import pytest

from hooks.schedules import firing, periodic, state
from hooks.schedules.timing import from_stored, parse
from tests.harness.entries import Driver
from tests.hooks.schedules.firing import advance_and_fire
from tremula import Schedule
from tremula.jobs.periodic import decode_schedules, encode_schedules

NAME = "mail:send"
DAY_S, HOUR_MS = 86_400, 3_600_000
SOURCES = pytest.mark.parametrize("source", ["api", "file", "decorator"])


class Daily:
    """A daily schedule whose slot has just come, and waits for its jitter."""

    def __init__(self, source: str, driver: Driver | None = None) -> None:
        self.source, self.driver = source, driver or Driver()
        self.define("old")
        self.slot_ms, due_ms = self.row.slot_ms, self.row.due_ms
        self.driver.wall_ms = self.slot_ms + 1
        assert self.driver.wall_ms < due_ms

    @property
    def row(self) -> Any:
        return state.find(self.driver.connection, NAME)

    def define(self, payload: str, cron: str = "0 2 * * *") -> None:
        driver, do = self.driver, self.driver.do
        timing = parse({"cron": cron, "jitter_ms": HOUR_MS})
        effects = [["job.submit", ["mail", "send", payload.encode()]]]
        times = firing.next_times(NAME, timing, driver.wall_ms)
        arguments = [NAME, {"timing": timing.to_wire(), "effects": effects}, *times]
        if self.source == "api":
            do("schedule.define", *arguments, False)
        elif self.source == "file":
            assert do("schedule.declare", "a", *arguments) == "set"
        else:
            encoded = encode_schedules(Schedule(cron, jitter="1h"), lambda schedule: payload)
            functions = [{"name": "send", "options": {}, "schedules": decode_schedules(encoded)}]
            do("queue.define", "mail", {})
            do("group.join", "job.mail", payload, HOUR_MS)
            do("job.define", "mail", payload, functions)
            assert do("schedule.install", periodic.plan(driver.connection, driver.wall_ms))

    def resume(self) -> None:
        kept_ms = state.kept_slot(self.driver.connection, NAME)
        timing = from_stored(self.row.definition)
        skipped, times = firing.resumption(NAME, timing, kept_ms, self.driver.wall_ms)
        assert self.driver.do("schedule.restart", NAME, *times, None, skipped) is True

    def outcome(self) -> tuple[int | None, int]:
        """Let the jitter pass. Return the slot that has fired, and the number of skipped ones."""
        advance_and_fire(self.driver, HOUR_MS // 1000)
        return self.row.last_ms, self.row.skipped


@SOURCES
def test_a_new_payload_keeps_the_slot(source: str) -> None:
    """It fires after its jitter."""
    daily = Daily(source)
    daily.define("new")
    assert daily.outcome() == (daily.slot_ms, 0)


@SOURCES
def test_a_new_timing_counts_the_slot_as_skipped(source: str) -> None:
    """The count outlasts the restart of the counters."""
    daily = Daily(source)
    daily.define("new", "0 1 * * *")
    assert daily.outcome() == (None, 1)


@SOURCES
def test_a_pause_within_the_jitter_keeps_the_slot(source: str) -> None:
    """The payload changes meanwhile."""
    daily = Daily(source)
    daily.driver.do("schedule.pause", NAME)
    daily.define("new")
    assert (daily.row.slot_ms, daily.row.due_ms) == (None, None)
    daily.resume()
    assert daily.outcome() == (daily.slot_ms, 0)


def test_a_waiting_slot_that_becomes_due_in_a_pause_counts_as_skipped() -> None:
    """The slots of the next two days do not."""
    daily = Daily("api")
    daily.driver.do("schedule.pause", NAME)
    assert advance_and_fire(daily.driver, 2 * DAY_S) == 0
    daily.resume()
    assert daily.outcome() == (None, 1)


def test_a_planned_pause_counts_nothing() -> None:
    """A count would raise the alert on skipped runs. The payload changes meanwhile."""
    daily = Daily("api")
    assert daily.outcome() == (daily.slot_ms, 0)
    daily.driver.do("schedule.pause", NAME)
    daily.define("new")
    assert advance_and_fire(daily.driver, 2 * DAY_S) == 0
    daily.resume()
    assert daily.outcome() == (daily.slot_ms, 0)


def test_a_move_that_was_planned_before_a_pause_does_not_end_it() -> None:
    """A paused schedule still has its slot, which the move would make due."""
    daily = Daily("api")
    daily.driver.do("schedule.pause", NAME)
    assert daily.driver.do("schedule.move", [[NAME, daily.slot_ms, 5, 5, None]]) == 0


@pytest.mark.parametrize(("source", "is_kept"), [("api", False), ("decorator", True)])
def test_entries_of_version_15_apply_as_before(source: str, is_kept: bool) -> None:
    """Only a decorator kept the slot, and a pause did not."""
    daily = Daily(source, Driver(version=15))
    daily.define("new")
    assert (daily.row.slot_ms == daily.slot_ms, daily.row.skipped) == (is_kept, 0)
    daily.driver.do("schedule.pause", NAME)
    assert state.kept_slot(daily.driver.connection, NAME) is None
