"""A slot fires once, whoever proposes it; what was missed is made up for as asked."""

from __future__ import annotations

from typing import Any

import pytest

from hooks.effects import submit
from hooks.jobs.options import JobOptions
from hooks.schedules import state as schedule_state
from hooks.schedules.firing import firings, moves
from hooks.schedules.timing import parse, shown_ms
from pubsub.rejection import Rejection
from tests.cluster.entries import Driver

SECOND = 1_000
PUBLISH = ["publish", ["ticks", None, b"x"]]


def defined(effects: list[Any] | None = None, every_ms: int = SECOND, **options: Any) -> Driver:
    """A cluster with the schedule "s", whose first slot is a second from now."""
    driver = Driver()
    timing = {"every_ms": every_ms, "from_ms": driver.wall_ms}
    definition = {"timing": timing, "effects": effects or [PUBLISH], **options}
    first_ms = driver.wall_ms + every_ms
    assert driver.do("schedule.define", "s", definition, first_ms, first_ms, actor="ann") is True
    return driver


def state(driver: Driver) -> schedule_state.Schedule:
    found = schedule_state.find(driver.connection, "s")
    assert found is not None
    return found


def later(driver: Driver, seconds: int) -> int:
    """Let time pass, and the leader look once; how many firings it proposed."""
    driver.wall_ms += seconds * SECOND
    planned = firings(driver.connection, driver.wall_ms)
    return int(driver.do("schedule.fire", planned)) if planned else 0


def test_a_slot_that_two_leaders_propose_fires_once() -> None:
    """The second finds another slot in its place."""
    driver = defined()
    driver.wall_ms += SECOND
    planned = firings(driver.connection, driver.wall_ms)
    assert [driver.do("schedule.fire", planned) for _ in range(2)] == [1, 0]
    (event,) = driver.events()
    slot = str(driver.wall_ms)
    assert event.data[2] == {"schedule": "s", "slot-ms": slot}
    assert (event.actor, event.correlation_id) == ("ann", f"s@{slot}")
    assert state(driver).slot_ms == driver.wall_ms + SECOND


def test_a_slot_that_is_over_does_not_come_back() -> None:
    """Somebody defines the schedule again, at a node whose clock is behind."""
    driver = defined()
    assert later(driver, 1) == 1
    slot_ms, definition = driver.wall_ms, state(driver).definition
    assert driver.do("schedule.define", "s", definition, slot_ms, slot_ms) is False
    assert later(driver, 0) == 1
    assert (len(driver.events()), state(driver).slot_ms) == (1, slot_ms + SECOND)


def test_no_slot_fires_before_its_time() -> None:
    """Whatever the proposer says."""
    driver = defined()
    slot_ms = driver.wall_ms + SECOND
    assert driver.do("schedule.fire", [["s", slot_ms, slot_ms, 0, None, None, None]]) == 0
    assert later(driver, 0) == 0
    assert driver.events() == []


@pytest.mark.parametrize(
    ("missed", "fired", "skipped"), [("latest", 1, 299), ("all", 300, 0), ("none", 1, 299)]
)
def test_missed_slots_are_made_up_for_as_asked(missed: str, fired: int, skipped: int) -> None:
    """The cluster had no leader for five minutes; the newest slot is not late."""
    driver = defined(missed=missed)
    while later(driver, 0 if state(driver).fired else 300):
        pass
    assert (state(driver).fired, state(driver).skipped) == (fired, skipped)
    assert len(driver.events()) == fired


@pytest.mark.parametrize("missed", ["latest", "all", "none"])
def test_a_clock_that_was_years_behind_brings_no_flood(missed: str) -> None:
    """The next slot is the first one after now."""
    driver = defined(missed=missed)
    assert later(driver, 50 * 365 * 86_400) == 1
    assert driver.events() == []
    assert state(driver).slot_ms == driver.wall_ms + SECOND


def test_a_slot_that_is_late_may_be_left_out() -> None:
    """An hourly one, ten minutes after its time; the next one comes in its time."""
    driver = defined(every_ms=3600 * SECOND, missed="none")
    assert later(driver, 4200) == 1
    assert (state(driver).fired, state(driver).skipped) == (0, 1)
    assert later(driver, 3000) == 1
    assert state(driver).fired == 1


def test_a_schedule_ends_after_so_many_times() -> None:
    """A slot that was left out does not count."""
    driver = defined(times=2)
    assert [later(driver, seconds) for seconds in (1, 5, 5)] == [1, 1, 0]
    assert (state(driver).fired, state(driver).skipped, state(driver).slot_ms) == (2, 4, None)


def test_a_schedule_that_is_over_can_be_added_again() -> None:
    """Its times count anew; to pause and resume it brings nothing back."""
    driver = defined(times=1)
    later(driver, 1)
    driver.do("schedule.pause", "s")
    next_ms = driver.wall_ms + SECOND
    assert driver.do("schedule.restart", "s", next_ms, next_ms) is True
    later(driver, 1)
    assert (len(driver.events()), state(driver).slot_ms) == (1, None)
    next_ms = driver.wall_ms + SECOND
    driver.do("schedule.define", "s", state(driver).definition, next_ms, next_ms)
    assert state(driver).fired == 0
    later(driver, 1)
    assert (len(driver.events()), state(driver).slot_ms) == (2, None)


def test_large_events_fire_in_several_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """None is lost: what one entry has no room for is due still."""
    monkeypatch.setattr(schedule_state, "FIRED_BYTES_MAX", 2_000)
    monkeypatch.setattr(schedule_state, "READ_BYTES_MAX", 1_000)
    driver = defined([["publish", ["ticks", None, b"x" * 1_000]]], missed="all")
    assert [later(driver, seconds) for seconds in (5, 0, 0, 0)] == [2, 2, 1, 0]
    assert len(driver.events()) == 5
    for name in ("t", "u"):
        driver.do("schedule.define", name, state(driver).definition, 1, 1)
    assert [schedule.name for schedule in schedule_state.page(driver.connection)] == ["s"]
    assert [schedule.name for schedule in schedule_state.page(driver.connection, "s")] == ["t"]


def test_what_is_refused_is_told_and_may_pause_it() -> None:
    """All that it does is one unit: nothing of a refused one is left."""
    effects = [["put", ["k", b"1"]], ["put", ["new", b"1", None, 7]]]
    driver = defined(effects, pause_after=2)
    later(driver, 1)
    assert "revision_mismatch" in str(state(driver).error)
    assert not state(driver).is_paused
    later(driver, 1)
    assert (state(driver).is_paused, state(driver).slot_ms, state(driver).failures) == (
        True,
        None,
        2,
    )
    assert driver.events() == []


def test_jobs_that_die_pause_it_and_one_that_is_done_sets_the_count_back() -> None:
    """To submit them is no success yet. What a job itself submits counts for nothing."""
    options = {"max_attempts": 1}
    driver = defined([["job.submit", ["q", "export", b"", None, None, options]]], pause_after=2)
    for queue in ("q", "other"):
        driver.do("queue.define", queue)
        driver.do("group.join", f"job.{queue}", "w", 1_000_000)

    def run(*answer: Any, effects: Any = ()) -> int:
        later(driver, 1)
        token, _, ((job, _),) = driver.do("group.fetch", "job.q", "w", 1, 1_000)
        told = [[job, effects]] if effects else []
        assert driver.do("group.settle", "job.q", "w", [[job, token, *answer]], told) == []
        return state(driver).failures

    assert run("nack", [None, "disk full"]) == 1
    assert "is dead: disk full" in str(state(driver).error)
    assert run("ack", None, effects=[["job.submit", ["other", "next", b""]]]) == 0
    assert state(driver).error is None
    token, _, ((job, _),) = driver.do("group.fetch", "job.other", "w", 1, 1_000)
    driver.do("group.settle", "job.other", "w", [[job, token, "dead", "no"]], [])
    assert state(driver).failures == 0
    assert [run("dead", "gone") for _ in range(2)] == [1, 2]
    assert (state(driver).is_paused, state(driver).slot_ms) == (True, None)


def test_a_paused_schedule_does_nothing_until_it_is_restarted() -> None:
    """Also when somebody defines it anew meanwhile."""
    driver = defined()
    assert [driver.do("schedule.pause", "s") for _ in range(2)] == [True, False]
    definition, now_ms = state(driver).definition, driver.wall_ms
    assert driver.do("schedule.define", "s", definition, now_ms, now_ms) is False
    assert later(driver, 10) == 0
    next_ms = driver.wall_ms + SECOND
    assert [driver.do("schedule.restart", "s", next_ms, next_ms) for _ in range(2)] == [True, False]
    assert later(driver, 1) == 1


def test_leaders_with_other_time_zone_data_fire_once_a_day() -> None:
    """One had the clocks of Riga an hour ahead: whoever leads next moves the slot before it is due,
    and after it goes on with the day after."""
    riga = {"cron": "0 3 * * *", "zone": "Europe/Riga"}
    day = 86_400 * SECOND
    for is_due in (False, True):
        driver = Driver()
        midnight = driver.wall_ms - driver.wall_ms % day + 30 * day
        offset = (shown_ms(parse(riga), midnight) or 0) - midnight
        now, shown = midnight + 3 * 3600 * SECOND - offset, midnight + 3 * 3600 * SECOND
        other = now - 3600 * SECOND
        definition = {"timing": riga, "effects": [PUBLISH]}
        driver.do("schedule.define", "s", definition, other, other, shown)
        driver.wall_ms = other if is_due else other - 1
        planned, last = moves(driver.connection, "", driver.wall_ms)
        assert (len(planned), last) == (0 if is_due else 1, "s")
        assert driver.do("schedule.move", planned) == len(planned)
        assert driver.do("schedule.move", planned) == 0
        assert [later(driver, seconds) for seconds in (0, 3600, 3600)] == (
            [1, 0, 0] if is_due else [0, 0, 1]
        )
        assert len(driver.events()) == 1
        assert state(driver).slot_ms == now + day


@pytest.mark.parametrize(("options", "jobs"), [({}, 3), ({"unique_key": "r"}, 1)])
def test_a_job_that_is_not_over_may_stand_for_the_next(options: JobOptions, jobs: int) -> None:
    """As its options say; the slot has fired in any case."""
    driver = defined([submit("q", "r", 1, **options).to_wire()])
    assert [later(driver, 1) for _ in range(3)] == [1, 1, 1]
    assert driver.connection.execute("SELECT count(*) FROM jobs").get == jobs
    assert (state(driver).fired, state(driver).error) == (3, None)


def test_a_schedule_acts_out_of_its_turn() -> None:
    """Once for each time that is named; what comes next stays."""
    driver = defined()
    slot_ms = state(driver).slot_ms
    assert driver.do("schedule.act", "s", [5, 6]) == 2
    assert [event.data[2]["slot-ms"] for event in driver.events()] == ["5", "6"]
    assert state(driver).slot_ms == slot_ms


def test_bad_input_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """By name, and changes nothing."""
    driver = defined()
    good = {"timing": {}, "effects": [PUBLISH]}
    for arguments in (
        ["a b", good, 1, 1], ["t", {}, 1, 1], ["t", good, -1, 1], ["t", {"effects": 5}, 1, 1],
        ["t", {"effects": [["put"]]}, 1, 1], ["t", {**good, "times": "two"}, 1, 1],
    ):  # fmt: skip
        assert driver.do("schedule.define", *arguments).code == "malformed"
    for name in ("pause", "remove"):
        assert driver.do(f"schedule.{name}", "t").code == "unknown_schedule"
    monkeypatch.setattr(schedule_state, "SCHEDULES_MAX", 1)
    refused = driver.do("schedule.define", "t", good, 1, 1)
    assert isinstance(refused, Rejection)
    assert refused.code == "limit_exceeded"
    assert driver.do("schedule.remove", "s") is True
    assert schedule_state.page(driver.connection) == []


def test_a_stored_expression_above_the_length_limit_still_fires() -> None:
    """Earlier releases had no limit."""
    driver = Driver()
    definition = {"timing": {"cron": "*," * 5_000 + "* * * * *"}, "effects": [PUBLISH]}
    first_ms = driver.wall_ms + SECOND
    driver.do("schedule.define", "s", definition, first_ms, first_ms)
    assert later(driver, 1) == 1
    assert state(driver).slot_ms is not None


def test_catching_up_is_planned_in_slices() -> None:
    """After an outage, one plan does not compute the missed slots of every schedule."""
    driver = Driver()
    definition = {"timing": {"cron": "* * * * *"}, "effects": [PUBLISH]}
    first_ms = driver.wall_ms + SECOND
    for name in "abc":
        driver.do("schedule.define", name, definition, first_ms, first_ms)
    assert [later(driver, 10 * 3_600), *(later(driver, 0) for _ in range(3))] == [1, 1, 1, 0]


def test_one_entry_fires_few_schedules_with_many_effects() -> None:
    """Deletes of missing keys make no events, so the size of the events does not bound them."""
    driver = defined([["batch", [[["delete", "missing"]] * 1_000]]], missed="all")
    assert [later(driver, seconds) for seconds in (5, 0, 0, 0)] == [2, 2, 1, 0]
