"""Schedule state: a slot fires once, whichever leader proposes it, and missed slots follow the
schedule's `missed` policy."""

from datetime import UTC, datetime
from typing import Any

import pytest

from hooks.schedules import runs
from hooks.schedules import state as schedule_state
from hooks.schedules.firing import firings, moves, next_times
from hooks.schedules.timing import local_time_ms, parse, upcoming
from tests.harness.entries import Driver
from tests.hooks.schedules.firing import PUBLISH, SECOND, advance_and_fire
from tremula.effects import submit
from tremula.jobs.options import JobOptions
from tremula.values.rejection import Rejection


def driver_with_schedule(
    effects: list[Any] | None = None, every_ms: int = SECOND, **options: Any
) -> Driver:
    """Return a driver with the schedule "s", whose first slot is `every_ms` from now."""
    driver = Driver()
    timing = {"every_ms": every_ms, "from_ms": driver.wall_ms}
    definition = {"timing": timing, "effects": effects or [PUBLISH], **options}
    first_ms = driver.wall_ms + every_ms
    assert driver.do("schedule.define", "s", definition, first_ms, first_ms, actor="ann") is True
    return driver


def state(driver: Driver) -> schedule_state.ScheduleRow:
    found = schedule_state.find(driver.connection, "s")
    assert found is not None
    return found


def test_a_slot_that_two_leaders_propose_fires_once() -> None:
    """The second proposal of a slot is ignored, because the schedule has already moved on."""
    driver = driver_with_schedule()
    driver.wall_ms += SECOND
    planned = firings(driver.connection, driver.wall_ms)
    assert [driver.do("schedule.fire", planned) for _ in range(2)] == [1, 0]
    (event,) = driver.events()
    slot = str(driver.wall_ms)
    assert event.data[2] == {"schedule": "s", "slot-ms": slot}
    assert (event.actor, event.correlation_id) == ("ann", f"s@{slot}")
    assert state(driver).slot_ms == driver.wall_ms + SECOND


def test_fired_slot_does_not_fire_again() -> None:
    """Redefining a schedule from a node whose clock is behind does not repeat a fired slot."""
    driver = driver_with_schedule()
    assert advance_and_fire(driver, 1) == 1
    slot_ms, definition = driver.wall_ms, {**state(driver).definition, "times": 9}
    assert driver.do("schedule.define", "s", definition, slot_ms, slot_ms) is False
    assert advance_and_fire(driver, 0) == 1
    assert (len(driver.events()), state(driver).slot_ms) == (1, slot_ms + SECOND)


def test_no_slot_fires_before_its_time() -> None:
    """A slot does not fire before it is due, even if it is proposed."""
    driver = driver_with_schedule()
    slot_ms = driver.wall_ms + SECOND
    assert driver.do("schedule.fire", [["s", slot_ms, slot_ms, 0, None, None, None]]) == 0
    assert advance_and_fire(driver, 0) == 0
    assert driver.events() == []


@pytest.mark.parametrize(
    ("missed", "fired", "skipped"), [("latest", 1, 299), ("all", 300, 0), ("none", 1, 299)]
)
def test_missed_slots_follow_the_missed_policy(missed: str, fired: int, skipped: int) -> None:
    """After five minutes without a leader, the newest slot fires and `missed` decides the rest."""
    driver = driver_with_schedule(missed=missed)
    while advance_and_fire(driver, 0 if state(driver).fired else 300):
        pass
    assert (state(driver).fired, state(driver).skipped) == (fired, skipped)
    assert len(driver.events()) == fired


@pytest.mark.parametrize("missed", ["latest", "all", "none"])
def test_clock_jump_of_years_fires_no_missed_slots(missed: str) -> None:
    """When the clock jumps forward by years, the schedule continues with the next future slot."""
    driver = driver_with_schedule(missed=missed)
    assert advance_and_fire(driver, 50 * 365 * 86_400) == 1
    assert driver.events() == []
    assert state(driver).slot_ms == driver.wall_ms + SECOND


def test_late_slot_is_skipped_if_missed_is_none() -> None:
    """With `missed="none"`, an hourly slot ten minutes late is skipped and the next one fires."""
    driver = driver_with_schedule(every_ms=3600 * SECOND, missed="none")
    assert advance_and_fire(driver, 4200) == 1
    assert (state(driver).fired, state(driver).skipped) == (0, 1)
    assert advance_and_fire(driver, 3000) == 1
    assert state(driver).fired == 1


def test_schedule_ends_after_firing_the_given_number_of_times() -> None:
    """A schedule ends after `times` firings, and skipped slots do not count towards them."""
    driver = driver_with_schedule(times=2)
    assert [advance_and_fire(driver, seconds) for seconds in (1, 5, 5)] == [1, 1, 0]
    assert (state(driver).fired, state(driver).skipped, state(driver).slot_ms) == (2, 4, None)


def test_finished_schedule_can_be_defined_again() -> None:
    """Redefining a finished schedule resets its count, whereas pausing and resuming it does not."""
    driver = driver_with_schedule(times=1)
    advance_and_fire(driver, 1)
    driver.do("schedule.pause", "s")
    next_ms = driver.wall_ms + SECOND
    assert driver.do("schedule.restart", "s", next_ms, next_ms) is True
    advance_and_fire(driver, 1)
    assert (len(driver.events()), state(driver).slot_ms) == (1, None)
    next_ms = driver.wall_ms + SECOND
    driver.do(
        "schedule.define", "s", {**state(driver).definition, "missed": "all"}, next_ms, next_ms
    )
    assert state(driver).fired == 0
    advance_and_fire(driver, 1)
    assert (len(driver.events()), state(driver).slot_ms) == (2, None)


def test_large_events_fire_in_several_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slots that exceed one entry's byte limit stay due and fire in later entries."""
    monkeypatch.setattr(runs, "FIRED_BYTES_MAX", 2_000)
    monkeypatch.setattr(schedule_state, "READ_BYTES_MAX", 1_000)
    driver = driver_with_schedule([["publish", ["ticks", None, b"x" * 1_000]]], missed="all")
    assert [advance_and_fire(driver, seconds) for seconds in (5, 0, 0, 0)] == [2, 2, 1, 0]
    assert len(driver.events()) == 5
    for name in ("t", "u"):
        driver.do("schedule.define", name, state(driver).definition, 1, 1)
    assert [schedule.name for schedule in schedule_state.page(driver.connection)] == ["s"]
    assert [schedule.name for schedule in schedule_state.page(driver.connection, "s")] == ["t"]


def test_rejected_effects_are_recorded_and_can_pause_the_schedule() -> None:
    """A rejected firing applies none of its effects and counts towards `pause_after`."""
    effects = [["put", ["k", b"1"]], ["put", ["new", b"1", None, 7]]]
    driver = driver_with_schedule(effects, pause_after=2)
    advance_and_fire(driver, 1)
    assert "revision_mismatch" in str(state(driver).error)
    assert not state(driver).is_paused
    advance_and_fire(driver, 1)
    assert (state(driver).is_paused, state(driver).slot_ms, state(driver).failures) == (
        True,
        None,
        2,
    )
    assert driver.events() == []


def test_dead_jobs_pause_the_schedule_and_a_completed_job_resets_the_count() -> None:
    """The failure count follows the outcome of the schedule's own jobs, not their submission or the
    jobs that they submit."""
    options = {"max_attempts": 1}
    driver = driver_with_schedule(
        [["job.submit", ["q", "export", b"", None, None, options]]], pause_after=2
    )
    for queue in ("q", "other"):
        driver.do("queue.define", queue)
        driver.do("group.join", f"job.{queue}", "w", 1_000_000)

    def run(*outcome: Any, effects: Any = ()) -> int:
        advance_and_fire(driver, 1)
        token, _, ((job, _),) = driver.do("group.fetch", "job.q", "w", 1, 1_000)
        job_effects = [[job, effects]] if effects else []
        assert driver.do("group.settle", "job.q", "w", [[job, token, *outcome]], job_effects) == []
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
    """A paused schedule does not fire until it is restarted, even if it is redefined."""
    driver = driver_with_schedule()
    assert [driver.do("schedule.pause", "s") for _ in range(2)] == [True, False]
    definition, now_ms = state(driver).definition, driver.wall_ms
    assert driver.do("schedule.define", "s", definition, now_ms, now_ms) is False
    assert advance_and_fire(driver, 10) == 0
    next_ms = driver.wall_ms + SECOND
    assert [driver.do("schedule.restart", "s", next_ms, next_ms) for _ in range(2)] == [True, False]
    assert advance_and_fire(driver, 1) == 1


def test_leaders_with_other_time_zone_data_fire_once_a_day() -> None:
    """If the old leader had Riga an hour ahead, the new one moves a slot that is not yet due, and
    after a due slot continues with the next day."""
    riga = {"cron": "0 3 * * *", "zone": "Europe/Riga"}
    day = 86_400 * SECOND
    for is_due in (False, True):
        driver = Driver()
        midnight = driver.wall_ms - driver.wall_ms % day + 30 * day
        offset = (local_time_ms(parse(riga), midnight) or 0) - midnight
        now, local_ms = midnight + 3 * 3600 * SECOND - offset, midnight + 3 * 3600 * SECOND
        other = now - 3600 * SECOND
        definition = {"timing": riga, "effects": [PUBLISH]}
        driver.do("schedule.define", "s", definition, other, other, local_ms)
        driver.wall_ms = other if is_due else other - 1
        planned, last = moves(driver.connection, "", driver.wall_ms)
        assert (len(planned), last) == (0 if is_due else 1, "s")
        assert driver.do("schedule.move", planned) == len(planned)
        assert driver.do("schedule.move", planned) == 0
        assert [advance_and_fire(driver, seconds) for seconds in (0, 3600, 3600)] == (
            [1, 0, 0] if is_due else [0, 0, 1]
        )
        assert len(driver.events()) == 1
        assert state(driver).slot_ms == now + day


@pytest.mark.parametrize(("options", "jobs"), [({}, 3), ({"unique_key": "r"}, 1)])
def test_unique_key_deduplicates_scheduled_jobs(options: JobOptions, jobs: int) -> None:
    """With a `unique_key`, an unfinished job prevents new ones, but each slot counts as fired."""
    driver = driver_with_schedule([submit("q", "r", 1, **options).to_wire()])
    assert [advance_and_fire(driver, 1) for _ in range(3)] == [1, 1, 1]
    assert driver.connection.execute("SELECT count(*) FROM jobs").get == jobs
    assert (state(driver).fired, state(driver).error) == (3, None)


def test_schedule_can_be_run_on_demand() -> None:
    """`schedule.act` fires once for each given time and leaves the next slot unchanged."""
    driver = driver_with_schedule()
    slot_ms = state(driver).slot_ms
    assert driver.do("schedule.act", "s", [5, 6]) == 2
    assert [event.data[2]["slot-ms"] for event in driver.events()] == ["5", "6"]
    assert state(driver).slot_ms == slot_ms


def test_invalid_schedule_operations_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Malformed definitions, unknown schedules and too many schedules have distinct errors."""
    driver = driver_with_schedule()
    valid = {"timing": {}, "effects": [PUBLISH]}
    for arguments in (
        ["a b", valid, 1, 1], ["t", {}, 1, 1], ["t", valid, -1, 1], ["t", {"effects": 5}, 1, 1],
        ["t", {"effects": [["put"]]}, 1, 1], ["t", {**valid, "times": "two"}, 1, 1],
    ):  # fmt: skip
        assert driver.do("schedule.define", *arguments).code == "malformed"
    for name in ("pause", "remove"):
        assert driver.do(f"schedule.{name}", "t").code == "unknown_schedule"
    monkeypatch.setattr(schedule_state, "SCHEDULES_MAX", 1)
    refused = driver.do("schedule.define", "t", valid, 1, 1)
    assert isinstance(refused, Rejection)
    assert refused.code == "limit_exceeded"
    assert driver.do("schedule.remove", "s") is True
    assert schedule_state.page(driver.connection) == []


def test_a_stored_expression_above_the_length_limit_still_fires() -> None:
    """A stored cron expression that predates the length limit still fires."""
    driver = Driver()
    definition = {"timing": {"cron": "*," * 5_000 + "* * * * *"}, "effects": [PUBLISH]}
    first_ms = driver.wall_ms + SECOND
    driver.do("schedule.define", "s", definition, first_ms, first_ms)
    assert advance_and_fire(driver, 1) == 1
    assert state(driver).slot_ms is not None


def test_catching_up_is_planned_in_slices() -> None:
    """After an outage, one plan does not compute the missed slots of every schedule."""
    driver = Driver()
    definition = {"timing": {"cron": "* * * * *"}, "effects": [PUBLISH]}
    first_ms = driver.wall_ms + SECOND
    for name in "abc":
        driver.do("schedule.define", name, definition, first_ms, first_ms)
    assert [
        advance_and_fire(driver, 10 * 3_600),
        *(advance_and_fire(driver, 0) for _ in range(3)),
    ] == [1, 1, 1, 0]


def test_one_entry_fires_few_schedules_with_many_effects() -> None:
    """An entry is also limited by definition size, as deletes of missing keys emit no events."""
    driver = driver_with_schedule([["batch", [[["delete", "missing"]] * 1_000]]], missed="all")
    assert [advance_and_fire(driver, seconds) for seconds in (5, 0, 0, 0)] == [2, 2, 1, 0]


def warnings(driver: Driver, text: str) -> list[dict[str, Any]]:
    return [fields for message, fields in driver.machine.warnings if text in message]


@pytest.mark.parametrize("missed", ["latest", "all", "none"])
@pytest.mark.parametrize("when", ["3m", "*/3 * * * *"])
def test_a_long_backlog_follows_the_missed_policy(when: str, missed: str) -> None:
    """Every slot either fires or is reported, also around an excluded day."""
    driver = Driver()
    excluded = datetime.fromtimestamp(driver.wall_ms // SECOND + 86_400, UTC).date().isoformat()
    timing = parse({"when": when, "zone": "Europe/Riga", "excluded": [excluded], "jitter_ms": 900})
    slots = upcoming(timing, driver.wall_ms, 2_500)
    definition = {"timing": timing.to_wire(), "effects": [PUBLISH], "missed": missed}
    driver.do("schedule.define", "s", definition, *next_times("s", timing, driver.wall_ms))
    driver.wall_ms = slots[-1] + 90 * SECOND
    fired: list[int] = []
    while planned := firings(driver.connection, driver.wall_ms):
        assert driver.do("schedule.fire", planned) == len(planned)
        fired += [each[2] for each in planned if each[2]]
    assert fired == {"latest": slots[-1:], "all": slots, "none": []}[missed]
    assert (state(driver).fired, state(driver).skipped) == (len(fired), len(slots) - len(fired))
    periods = [range(each["from_ms"], each["to_ms"]) for each in warnings(driver, "missed runs")]
    assert [slot for period in periods for slot in slots if slot in period] + fired == slots


def test_an_interval_skips_a_year_in_one_step() -> None:
    """The skipped slots are counted without computing each."""
    driver = driver_with_schedule()
    assert advance_and_fire(driver, 365 * 86_400) == 1
    assert state(driver).last_ms == driver.wall_ms
    assert [each["runs"] for each in warnings(driver, "missed runs")] == [365 * 86_400 - 1]


def test_a_backlog_does_not_delay_other_schedules() -> None:
    """The schedule with the oldest slots gets only a share of each entry."""
    driver = driver_with_schedule(missed="all")
    driver.wall_ms += 5_000 * SECOND
    driver.do("schedule.define", "t", state(driver).definition, driver.wall_ms, driver.wall_ms)
    assert {name for name, *_ in firings(driver.connection, driver.wall_ms)} == {"s", "t"}


def test_runs_without_their_effects_are_reported() -> None:
    """That covers a job that a unique key skips, a rejection, and the pause that follows."""
    driver = driver_with_schedule([PUBLISH, submit("q", "sync", unique_key="sync").to_wire()])
    advance_and_fire(driver, 1)
    advance_and_fire(driver, 1)
    assert warnings(driver, "unique key") == [{"schedule": "s", "slot_ms": driver.wall_ms}]
    driver = driver_with_schedule([["put", ["new", b"1", None, 7]]], pause_after=1)
    advance_and_fire(driver, 1)
    assert [each["code"] for each in warnings(driver, "rejected")] == ["revision_mismatch"]
    assert warnings(driver, "paused") == [{"schedule": "s", "failures": 1}]
