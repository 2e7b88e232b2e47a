"""Wall clock corrections, which must not affect durations."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import log, retention, retention_rules, wall_clock
from tests.pubsub.small_machine import SmallMachine
from tremula.events.event import Event
from tremula.values.rejection import Rejection

HOUR_MS = 3_600_000


def stamp(machine: SmallMachine) -> int:
    """Publish an event and return its timestamp."""
    first = machine.publish("k")
    found = log.read(machine.connection, first, 1, 1 << 20)
    assert isinstance(found, list)
    assert isinstance(found[0], Event)
    return found[0].wall_ms


def test_the_clock_jumps_forward_but_never_back() -> None:
    """A correction applies from the next entry; the clock jumps forward or waits, never going
    back."""
    machine = SmallMachine()
    machine.wall_ms = HOUR_MS
    assert stamp(machine) == HOUR_MS
    machine.do(wall_clock.correct, 8 * HOUR_MS)
    assert stamp(machine) == 9 * HOUR_MS
    machine.wall_ms += 10
    machine.do(wall_clock.correct, 0)
    assert stamp(machine) == 9 * HOUR_MS + 10, "it was ahead"
    machine.wall_ms = 9 * HOUR_MS
    assert stamp(machine) == 9 * HOUR_MS + 10, "it still is"
    machine.wall_ms = 9 * HOUR_MS + 11
    assert stamp(machine) == 9 * HOUR_MS + 11


@pytest.mark.parametrize("offset_ms", [None, True, 1.5, "x", -1_001, 2**62])
def test_a_malformed_correction_is_refused(offset_ms: Any) -> None:
    """An offset is rejected if it is not an integer, leads before 1970 or could overflow in
    SQLite."""
    machine = SmallMachine()
    machine.wall_ms = 1_000
    assert isinstance(machine.do(wall_clock.correct, offset_ms), Rejection)
    assert stamp(machine) == 1_000


steps = st.lists(
    st.one_of(
        st.tuples(st.just("pass"), st.integers(0, 40)),
        st.tuples(st.just("correct"), st.integers(-100, 100)),
        st.tuples(st.just("publish"), st.just(0)),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(steps, st.integers(1, 60))
def test_corrections_do_not_expire_events_early(
    script: list[tuple[str, int]], max_age_ms: int
) -> None:
    """Retention uses elapsed time despite clock corrections, and keeps few of them stored."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wall_clock, "CLOCK_CORRECTIONS_MAX", 3)
        machine = SmallMachine()
        machine.wall_ms = 10_000
        machine.do(retention_rules.set_rule, ">", max_age_ms)
        published_ms: dict[int, int] = {}
        shown_ms = 0
        for name, number in script:
            if name == "pass":
                machine.wall_ms += number
            elif name == "correct":
                machine.do(wall_clock.correct, number)
            else:
                published_ms[machine.publish("k")] = machine.wall_ms
            while retention.is_due(machine.connection, machine.wall_ms):
                if machine.do(retention.trim, 100) == 0:
                    break
            events = log.read(machine.connection, 1, 1_000, 1 << 20)
            assert isinstance(events, list)
            left = {event.revision for event in events if isinstance(event, Event)}
            gone = [at for revision, at in published_ms.items() if revision not in left]
            assert all(at + max_age_ms <= machine.wall_ms for at in gone)
            if events:
                assert events[-1].wall_ms >= shown_ms
                shown_ms = events[-1].wall_ms
        machine.wall_ms += 1_000
        while retention.is_due(machine.connection, machine.wall_ms):
            machine.do(retention.trim, 100)
        assert log.first_revision(machine.connection) == max(published_ms, default=1)
        count = machine.connection.execute("SELECT count(*) FROM clock_corrections").get
        assert count <= 3
