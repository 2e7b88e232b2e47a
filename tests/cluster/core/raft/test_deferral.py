"""In a stream of entries, peers that the majority does not need get several at once."""

from collections.abc import Callable, Sequence
from unittest.mock import patch

import pytest

from cluster.core.machine import operations
from cluster.core.raft.batch_delay import BatchDelay
from cluster.core.raft.leader import (
    COMMIT_NOTICE_S,
    DEFER_IDLE_S,
    DEFER_INTERVALS,
    DEFER_S,
    STREAM_ENTRY_S,
    STREAM_S,
    Replicator,
)
from tests.cluster.core.raft.ensemble import Ensemble, ensemble_with_leader
from tests.simulation.mutants.mutant import Plant, edit

INTERVAL_S = STREAM_S / 3


def write(nodes: Ensemble, key: str, through: str = "a") -> list[object]:
    nodes.advance(INTERVAL_S)
    results = nodes.propose(through, key)
    nodes.settle()
    return results


def stream(nodes: Ensemble) -> list[str]:
    """Write until the leader defers entries, and return the peers that lack the newest."""
    for number in range(40):
        assert write(nodes, f"s{number}"), "each entry commits without waiting"
        last = nodes.core("a").log.last.index
        if behind := [name for name in nodes.names if nodes.core(name).log.last.index < last]:
            return behind
    raise AssertionError("nothing was deferred")


@pytest.mark.parametrize(("voters", "learners", "spare"), [("abc", "", 1), ("abcde", "f", 3)])
def test_only_a_majority_gets_each_entry_at_once(voters: str, learners: str, spare: int) -> None:
    """The others, including all learners, have the entry within DEFER_S."""
    nodes = ensemble_with_leader(voters, learners)
    behind = stream(nodes)
    assert len(behind) == spare
    assert set(learners) <= set(behind)
    assert nodes.core("a").deadline() <= nodes.now + DEFER_S
    nodes.advance(DEFER_S)
    assert all(nodes.values(name) == nodes.values("a") for name in behind)


def test_entries_at_a_low_rate_go_to_all_peers() -> None:
    """Nothing is deferred outside of a stream."""
    nodes = ensemble_with_leader()
    for key in "xyz":
        nodes.advance(STREAM_S)
        write(nodes, key)
        assert len({nodes.core(name).log.last.index for name in "abc"}) == 1


@pytest.mark.parametrize(
    ("interval_s", "lag_max"),
    [(0.9 * STREAM_ENTRY_S, range(1, DEFER_INTERVALS + 1)), (1.1 * STREAM_ENTRY_S, [0])],
)
def test_large_entries_are_a_stream_at_longer_intervals(
    interval_s: float, lag_max: Sequence[int]
) -> None:
    """A follower then lacks a few entries at most. Above STREAM_ENTRY_S it lacks none."""
    nodes, lags = ensemble_with_leader(), []
    nodes.with_waiters.update("bc")
    for _ in range(20):
        nodes.advance(interval_s)
        for key in "12345678":
            payload = operations.pack(0, 0, "set", [key, "v"])
            nodes.core("a").proposals.add(payload, lambda result: None)
        nodes.step("a")
        nodes.settle()
        indexes = [nodes.core(name).log.last.index for name in "abc"]
        lags.append(max(indexes) - min(indexes))
    assert max(lags) in lag_max


def longest_lag_s(nodes: Ensemble) -> float:
    """Write a stream, and return for how long a follower lacked an entry."""
    lags = []
    for number in range(60):
        assert write(nodes, f"k{number}")
        indexes = [nodes.core(name).log.last.index for name in nodes.names]
        lags.append(max(indexes) - min(indexes))
    return max(lags) * INTERVAL_S


def test_only_an_idle_follower_is_deferred_for_longer() -> None:
    """Once something waits on it, the short bound holds again."""
    nodes = ensemble_with_leader()
    assert 2 * DEFER_S < longest_lag_s(nodes) <= DEFER_IDLE_S
    nodes.with_waiters.update("bc")
    longest_lag_s(nodes)  # the leader learns it from an acknowledgement
    assert longest_lag_s(nodes) <= DEFER_S


def test_idle_followers_apply_the_end_of_a_stream_without_a_heartbeat() -> None:
    """The timer of the deferral also announces the last commit."""
    for count in range(1, 30):
        nodes = ensemble_with_leader()
        for number in range(count):
            write(nodes, f"k{number}")
        for seconds in (DEFER_S, COMMIT_NOTICE_S):
            nodes.advance(seconds)
        assert nodes.values("b") == nodes.values("c") == nodes.values("a")


@patch.object(BatchDelay, "should_wait", lambda *_: False)  # its pauses would end the stream too
def test_entries_that_do_not_commit_do_not_extend_a_deferral() -> None:
    """Otherwise new writes would keep the leader waiting for a silent follower."""
    nodes = ensemble_with_leader()
    (silent,) = {"b", "c"} - set(stream(nodes))
    nodes.held.add(("a", silent))
    results = write(nodes, "late")
    for number in range(round(DEFER_S / INTERVAL_S)):
        write(nodes, f"next{number}")
    assert results


def test_a_deferred_follower_serves_its_own_clients_at_once() -> None:
    """Neither a write nor a linearizable read through that follower waits for the timer."""
    nodes = ensemble_with_leader()
    (behind,) = stream(nodes)
    assert write(nodes, "forwarded", through=behind)
    (behind,) = stream(nodes)
    results = nodes.read(behind)
    nodes.settle()
    assert results == [None]
    assert nodes.values(behind) == nodes.values("a")


def test_the_deferred_follower_replaces_a_silent_one() -> None:
    """One write waits for DEFER_S, and the following ones do not."""
    nodes = ensemble_with_leader()
    (behind,) = stream(nodes)
    (silent,) = {"b", "c"} - {behind}
    nodes.held.add(("a", silent))
    results = write(nodes, "late")
    assert not results
    nodes.advance(DEFER_S)
    assert results
    assert all(write(nodes, f"next{number}") for number in range(20))


def test_followers_that_respond_to_entries_wait_for_no_timer() -> None:
    """The leader defers their entries again when they stop writing."""
    nodes = ensemble_with_leader()
    nodes.with_waiters.update("bc")
    for through in "bcbc":
        write(nodes, "warm", through)
    for number, through in enumerate("abacaab"):
        write(nodes, f"k{number}", through)
        assert all(f"k{number}" in nodes.values(name) for name in "bc")
    assert stream(nodes)


# The simulator cannot observe these planted bugs, because it checks no delay below a heartbeat.
DEFERRAL_MUTANTS = [
    (
        edit("a_busy_follower_counts_as_idle", Replicator._defer_peers,
             "if not peer.is_idle:", "if False:"),
        test_only_an_idle_follower_is_deferred_for_longer,
    ),
    (
        edit("uncommitted_entries_extend_a_deferral", Replicator._record_append,
             " and self.commit_index + 1 == self.log.last.index", ""),
        test_entries_that_do_not_commit_do_not_extend_a_deferral,
    ),
    (
        edit("an_idle_follower_misses_the_last_commit", Replicator._announce_commit,
             " or self._deferred_until == inf", ""),
        test_idle_followers_apply_the_end_of_a_stream_without_a_heartbeat,
    ),
]  # fmt: skip


@pytest.mark.parametrize(("plant", "test"), DEFERRAL_MUTANTS)
def test_a_bug_in_the_deferral_of_idle_followers_is_caught(
    plant: Plant, test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test of the broken rule fails."""
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
