"""The cluster clock's timestamps when a machine's clock is wrong, jumps or stalls."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.raft.clock import (
    AGREED_S,
    REMEMBERED_MS,
    SETTLE_S,
    STALL_MAX_S,
    ClusterClock,
)

HOUR_MS = 3_600_000
EPOCH_MS = 1_700_000_000_000
VOTERS = ("a", "b", "c")


class Machine:
    """The leader's machine, with its monotonic clock, the true time and its wall clock's error."""

    def __init__(self, off_ms: int = 0, floor: tuple[int, int] = (0, 0)) -> None:
        self.now = 50.0
        self.off_ms = off_ms
        self.slept_ms = 0
        self.clock = ClusterClock(
            "a", lambda: self.true_ms + self.off_ms, None, lambda: self.slept_ms
        )
        self.clock.lead(self.now, 1, *floor)

    @property
    def true_ms(self) -> int:
        return EPOCH_MS + int(self.now * 1000) + self.slept_ms

    def observe_voter(self, voter: str, off_ms: int = 0) -> None:
        self.clock.observe(voter, self.true_ms + off_ms, self.now)

    def stamp(self, after_s: float = 0.0) -> tuple[int, int]:
        self.now += after_s
        return self.clock.stamp(self.now, VOTERS)


def test_a_leader_an_hour_off_is_outvoted() -> None:
    """A leader whose clock is an hour off in either direction stamps the other voters' time."""
    for off_ms in (HOUR_MS, -HOUR_MS):
        machine = Machine(off_ms)
        machine.observe_voter("b", 5)
        machine.observe_voter("c", 10)
        wall, _ = machine.stamp()
        assert machine.true_ms + 5 <= wall <= machine.true_ms + 10


def test_a_voter_an_hour_off_moves_nothing() -> None:
    """One wrong clock among three voters does not move the median."""
    machine = Machine()
    machine.observe_voter("b", HOUR_MS)
    machine.observe_voter("c", 3)
    assert abs(machine.stamp()[0] - machine.true_ms) <= 3


def test_of_two_voters_the_earlier_clock_counts() -> None:
    """With two voters the earlier clock is used, because late expiry is safe and early is not."""
    machine = Machine(HOUR_MS)
    machine.observe_voter("b")
    machine.now += 1.0
    wall, _ = machine.clock.stamp(machine.now, ("a", "b"))
    assert wall == machine.true_ms


def test_an_outdated_now_does_not_count_time_twice() -> None:
    """A stamp with an outdated `now`, as for a membership change, does not count time twice."""
    machine = Machine(floor=(EPOCH_MS, 0))
    before = machine.stamp()
    machine.stamp(0.5)
    assert machine.clock.stamp(machine.now - 0.25, VOTERS) == machine.stamp()
    assert machine.stamp(0.5) == (before[0] + 1000, before[1] + 1000)


def test_without_a_quorum_of_clocks_stamps_continue_from_the_log() -> None:
    """A leader that knows only its own clock of three continues from the log's newest stamp."""
    machine = Machine(HOUR_MS, floor=(EPOCH_MS, 0))
    assert machine.stamp(0.5)[0] == EPOCH_MS + 500
    machine.observe_voter("b")
    assert machine.stamp()[0] == machine.true_ms


def test_the_gap_between_two_leaders_is_caught_up_at_once() -> None:
    """The first stamp with a quorum of clocks includes the time that passed without a leader."""
    machine = Machine(floor=(EPOCH_MS - HOUR_MS, 0))
    machine.observe_voter("b")
    assert machine.stamp()[0] == machine.true_ms


def test_a_new_leader_continues_the_elapsed_clock_from_the_last_heartbeat() -> None:
    """The time without a leader does not count, nor does a leader older than the log."""
    for log_term, expected_ms in (1, 9_000), (2, 2_000):
        machine = Machine(0)
        machine.clock.follow(machine.true_ms, machine.now, 1, 9_000)
        machine.now += 5.0
        machine.clock.lead(machine.now, 3, EPOCH_MS, 2_000, log_term)
        assert machine.clock.elapsed_ms == expected_ms


def test_a_new_leader_continues_from_its_predecessors_time() -> None:
    """A new leader with a slow clock continues from the previous leader's time without stalling."""
    machine = Machine(-HOUR_MS, floor=(EPOCH_MS - HOUR_MS, 0))
    machine.clock.follow(machine.true_ms, machine.now, 1)
    machine.now += 5.0
    machine.clock.lead(machine.now, 2, EPOCH_MS - HOUR_MS, 0)
    machine.observe_voter("b")
    assert machine.stamp()[0] == machine.true_ms
    machine.observe_voter("c")
    assert machine.stamp(0.5)[0] == machine.true_ms


def test_the_last_voter_can_still_cause_a_jump_forward() -> None:
    """After a full restart, a slow leader can still jump forward on hearing from the last voter."""
    machine = Machine(-HOUR_MS, floor=(EPOCH_MS - HOUR_MS, 0))
    machine.observe_voter("b")
    assert machine.stamp()[0] < machine.true_ms
    machine.observe_voter("c")
    assert machine.stamp(0.1)[0] == machine.true_ms


def test_a_newly_started_leader_adopts_a_voters_cluster_time() -> None:
    """A newly started leader adopts the time that a voter followed, so keys do not expire early."""
    machine = Machine(floor=(EPOCH_MS - 2 * HOUR_MS, 0))
    machine.clock.observe("b", machine.true_ms, machine.now, [machine.true_ms - HOUR_MS, 1])
    machine.now += 3.0
    machine.clock.lead(machine.now, 2, EPOCH_MS - 2 * HOUR_MS, 0)
    assert machine.clock.is_settled(machine.now, VOTERS)
    assert machine.stamp()[0] == machine.true_ms - HOUR_MS
    machine.observe_voter("c")
    assert machine.stamp(11.0)[0] == machine.true_ms - HOUR_MS


def test_the_time_of_the_newer_leader_wins() -> None:
    """The time from the more recent leader wins, even if it is behind an older leader's."""
    machine = Machine()
    machine.clock.follow(machine.true_ms - 500, machine.now, 12)
    machine.clock.observe("b", machine.true_ms, machine.now, [machine.true_ms, 11])
    machine.clock.lead(machine.now, 13, EPOCH_MS, 0)
    assert machine.stamp()[0] == machine.true_ms - 500


def test_a_voters_cluster_time_is_adopted_after_the_election() -> None:
    """A voter's cluster time is still adopted if it arrives just after the election."""
    machine = Machine(floor=(EPOCH_MS, 0))
    machine.clock.observe("b", machine.true_ms, machine.now, [machine.true_ms - 9_000, 0])
    late, _ = machine.stamp()
    assert late < machine.true_ms - 8_000
    machine.clock.observe("c", machine.true_ms, machine.now, [machine.true_ms, 7])
    assert machine.clock.is_settled(machine.now, VOTERS)
    assert machine.stamp()[0] == machine.true_ms


def test_a_full_restart_uses_the_median_of_stored_offsets() -> None:
    """After a full restart, the median of the stored offsets outvotes a clock that was changed."""
    old = Machine()
    old.clock.follow(old.true_ms - HOUR_MS, old.now, 1)
    remembered = old.clock.offset_to_store(old.now)
    assert remembered == -HOUR_MS
    assert old.clock.offset_to_store(old.now) is None
    machine = Machine(HOUR_MS, floor=(EPOCH_MS - 2 * HOUR_MS, 0))  # our clock was changed
    machine.clock = ClusterClock("a", lambda: machine.true_ms + machine.off_ms, remembered)
    claim = (machine.true_ms - HOUR_MS - REMEMBERED_MS, 0)
    assert machine.clock.claim(machine.now) == (claim[0] + HOUR_MS, 0)
    machine.clock.lead(machine.now, 2, EPOCH_MS - 2 * HOUR_MS, 0)
    for voter in "bc":
        assert not machine.clock.is_settled(machine.now, VOTERS)
        machine.clock.observe(voter, machine.true_ms, machine.now, claim)
    assert machine.clock.is_settled(machine.now, VOTERS)
    assert machine.stamp()[0] == claim[0]


def test_operations_wait_a_bounded_time_for_clocks() -> None:
    """Without a known time, operations wait up to SETTLE_S so that a jump cannot expire them."""
    machine = Machine(-HOUR_MS)
    machine.observe_voter("b")
    assert not machine.clock.is_settled(machine.now, VOTERS)
    machine.now += SETTLE_S
    assert not machine.clock.is_settled(machine.now, VOTERS)
    machine.now += 0.01
    assert machine.clock.is_settled(machine.now, VOTERS)
    late, _ = machine.stamp()
    machine.observe_voter("c")
    assert machine.stamp(1.0)[0] == late + 1000


def test_a_delayed_reading_is_discounted() -> None:
    """Clock readings delayed in transit are discounted, but a real clock change is followed."""
    machine = Machine(HOUR_MS)
    machine.observe_voter("b")
    machine.observe_voter("c")
    machine.stamp()
    for _ in range(20):
        machine.now += 0.5
        machine.clock.observe("b", machine.true_ms - 300, machine.now)
        machine.clock.observe("c", machine.true_ms - 300, machine.now)
        assert machine.true_ms - 60 < machine.stamp()[0] <= machine.true_ms
    machine.observe_voter("b", -2000)
    machine.observe_voter("c", -2000)
    assert machine.clock.agreed_ms(machine.now, VOTERS) == machine.true_ms - 2000


def test_a_jump_of_the_leaders_clock_moves_no_other() -> None:
    """Voters' readings are tied to the monotonic clock, so a jump on the leader has no effect."""
    machine = Machine()
    machine.observe_voter("b")
    machine.observe_voter("c")
    machine.stamp()
    machine.off_ms = HOUR_MS
    assert machine.stamp(1.0)[0] == machine.true_ms


def all_known(off_ms: int = 0) -> Machine:
    """Return a leader that has heard all voters."""
    machine = Machine(off_ms)
    machine.observe_voter("b", off_ms)
    machine.observe_voter("c", off_ms)
    machine.stamp()
    return machine


def set_all(machine: Machine, off_ms: int) -> None:
    """Set the wall clocks of all three voters."""
    machine.off_ms = off_ms
    machine.observe_voter("b", off_ms)
    machine.observe_voter("c", off_ms)


def test_suspended_time_counts_except_for_leases() -> None:
    """Time spent suspended counts for durations under any leader, but not for sessions and
    leases."""
    machine = all_known()
    machine.slept_ms = 8 * HOUR_MS
    steady, elapsed = machine.stamp(0.5)
    assert (steady, elapsed) == (machine.true_ms, 500)
    machine.slept_ms += HOUR_MS
    machine.clock.lead(machine.now, 2, steady, elapsed)
    assert machine.stamp()[0] == machine.true_ms
    assert machine.clock.new_offset(machine.now, VOTERS) is None


@pytest.mark.parametrize("off_ms", [50 * 366 * 24 * HOUR_MS, -8 * HOUR_MS, 5_000])
def test_a_majority_that_agrees_on_another_time_sets_the_wall_clock(off_ms: int) -> None:
    """A time that a majority agrees on becomes an offset, and the steady clock keeps its pace."""
    machine = all_known()
    before, _ = machine.stamp()
    set_all(machine, off_ms)
    assert machine.clock.new_offset(machine.now, VOTERS) is None
    assert machine.stamp(AGREED_S)[0] == before + AGREED_S * 1000
    assert machine.clock.new_offset(machine.now, VOTERS) == off_ms
    machine.clock.offset_ms = off_ms
    assert machine.clock.wall_error_ms(machine.now, VOTERS) == 0
    assert machine.stamp(10.0)[0] == before + 11_000
    assert machine.clock.new_offset(machine.now, VOTERS) is None


def test_a_brief_disagreement_causes_no_correction() -> None:
    """A brief disagreement, such as readings delayed by a paused leader, causes no correction."""
    machine = all_known()
    for off_ms in (-3_000, 0, -3_000, 0):
        set_all(machine, off_ms)
        for _ in range(4):
            assert machine.clock.new_offset(machine.now, VOTERS) is None
            machine.now += AGREED_S / 5


def test_clocks_without_a_majority_cause_no_correction() -> None:
    """One wrong clock, or two that are wrong in different ways, causes no correction."""
    machine = all_known()
    machine.observe_voter("b", HOUR_MS)
    machine.now += 5.0
    assert machine.clock.wall_error_ms(machine.now, VOTERS) == 0
    machine.observe_voter("c", -HOUR_MS)
    before, _ = machine.stamp()
    assert machine.clock.agreed_ms(machine.now, VOTERS) is None
    assert machine.clock.new_offset(machine.now, VOTERS) is None
    assert machine.stamp(10.0)[0] == before + 10_000


def test_setting_the_clock_does_not_change_the_recalled_time() -> None:
    """Setting the clock after startup, as on a board without a battery, keeps the recalled time."""
    machine = Machine(-HOUR_MS)
    machine.clock = ClusterClock("a", lambda: machine.true_ms + machine.off_ms, HOUR_MS)
    before = machine.clock.estimate_from_stored(machine.now)
    machine.off_ms = 0
    machine.now += 1.0
    assert before is not None
    assert machine.clock.claim(machine.now) == (int(before) + 1_000, 0)


def test_elapsed_time_runs_only_under_a_leader() -> None:
    """Elapsed time resumes from the log's last value, ignoring any period without a leader."""
    machine = Machine(floor=(EPOCH_MS, 70_000))
    assert machine.stamp()[1] == 70_000
    assert machine.stamp(0.5)[1] == 70_500


def test_a_leader_stall_barely_advances_elapsed_time() -> None:
    """A leader that was stopped for an hour adds only STALL_MAX_S to the elapsed time."""
    machine = Machine()
    assert machine.stamp(3600.0)[1] == STALL_MAX_S * 1000
    for _ in range(10):
        machine.clock.tick(machine.now)
        machine.now += 0.5
    assert machine.stamp()[1] == STALL_MAX_S * 1000 + 5000


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("stamp", "own", "b", "c")),
        st.integers(-2 * HOUR_MS, 2 * HOUR_MS),
        st.floats(0, 20),
    ),
    max_size=30,
)


@pytest.mark.slow
@given(STEPS)
def test_stamps_never_go_back_and_are_never_early(steps: list[tuple[str, int, float]]) -> None:
    """Neither stamp ever decreases, and the wall stamp is never ahead of every machine's clock."""
    machine = Machine()
    highest = 0
    newest = (0, 0)
    for what, off_ms, after_s in steps:
        machine.now += after_s
        if what != "stamp":
            highest = max(highest, off_ms)
        if what == "own":
            machine.off_ms = off_ms
        elif what != "stamp":
            machine.observe_voter(what, off_ms)
        wall, elapsed = machine.stamp()
        assert wall >= newest[0]
        assert elapsed >= newest[1]
        assert wall <= machine.true_ms + highest + 1
        newest = (wall, elapsed)
