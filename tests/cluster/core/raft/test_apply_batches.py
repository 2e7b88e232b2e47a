"""When a follower applies its committed entries, in a scripted cluster."""

import pytest

from cluster.core.raft.core import Core
from cluster.core.raft.driver import BATCH_S, BATCH_S_MAX, BATCHED_ENTRY_BYTES_MAX
from tests.cluster.core.raft.ensemble import Ensemble, ensemble_with_leader

INTERVAL_S = BATCH_S / 4.5


def stream(nodes: Ensemble, count: int, value: str = "v") -> list[int]:
    """Write in quick succession, and return b's number of unapplied commits after each write."""
    follower, backlogs = nodes.core("b"), []
    for _ in range(count):
        nodes.now += INTERVAL_S
        nodes.propose("a", "x", value)
        nodes.settle()
        backlogs.append(follower.commit_index - follower.applied_index)
    return backlogs


def test_a_follower_without_waiters_applies_in_batches() -> None:
    """It acknowledges every entry at once, and applies once in BATCH_S."""
    nodes = ensemble_with_leader("ab")
    assert stream(nodes, 10) == [0, 1, 2, 3, 0, 1, 2, 3, 4, 0]
    assert nodes.core("a").applied_index == nodes.core("a").log.last.index


def test_a_follower_with_waiters_applies_at_once() -> None:
    """A new waiter also ends the current batch."""
    nodes = ensemble_with_leader("ab")
    assert stream(nodes, 3)[-1]
    nodes.with_waiters.add("b")
    assert not any(stream(nodes, 10))


def test_large_entries_are_applied_at_once() -> None:
    """They are batches already."""
    assert not any(stream(ensemble_with_leader("ab"), 5, "v" * BATCHED_ENTRY_BYTES_MAX))


@pytest.mark.parametrize("request_name", ["read", "write"])
def test_requests_at_a_follower_do_not_wait_for_its_batch(request_name: str) -> None:
    """They finish without any time passing."""
    nodes = ensemble_with_leader("ab")
    assert stream(nodes, 3)[-1]
    results = nodes.read("b") if request_name == "read" else nodes.propose("b", "y")
    nodes.propose("a", "z")
    nodes.settle()
    assert results
    assert not isinstance(results[0], Exception)


def test_a_batch_is_applied_if_the_leader_dies() -> None:
    """The follower's own timer ends it."""
    nodes = ensemble_with_leader("ab")
    assert stream(nodes, 3)[-1]
    nodes.crash("a")
    assert nodes.drivers["b"].deadline <= nodes.now + BATCH_S_MAX
    nodes.advance(nodes.drivers["b"].deadline - nodes.now)
    assert nodes.core("b").applied_index == nodes.core("b").commit_index


def test_writes_and_reads_run_no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Proposals, appends and acknowledgements are served by their own handlers."""
    nodes = ensemble_with_leader()
    monkeypatch.setattr(Core, "tick", lambda self, now: pytest.fail("a tick ran"))
    results = [nodes.propose("a", "x"), nodes.propose("b", "y"), nodes.read("c")]
    nodes.settle()
    assert all(results)
