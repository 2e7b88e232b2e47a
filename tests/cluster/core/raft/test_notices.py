"""How and when followers learn of a commit, in a scripted cluster."""

import pytest

from cluster.core.raft.leader import COMMIT_NOTICE_S, STREAM_S
from tests.cluster.core.raft.ensemble import Ensemble, ensemble_with_leader


def notified_followers(nodes: Ensemble) -> list[str]:
    """Return the followers to which the leader sent a separate commit notice."""
    return [s.target for s in nodes.sent("a", "append_entries") if "quiet" in s.message]


def test_the_next_entries_bring_the_commit() -> None:
    """While entries keep coming, they carry the commit index and no separate notice is sent."""
    nodes = ensemble_with_leader()
    nodes.propose("a", "x")
    nodes.settle()
    assert "x" in nodes.values("a")
    assert "x" not in nodes.values("b")
    nodes.propose("a", "y")
    nodes.settle()
    assert nodes.core("b").commit_index == nodes.values("a")["x"][0]
    assert notified_followers(nodes) == []


def test_a_commit_notice_is_sent_after_a_millisecond() -> None:
    """Without further entries, a commit notice is sent after COMMIT_NOTICE_S and gets no reply."""
    nodes = ensemble_with_leader()
    nodes.propose("a", "x")
    nodes.settle()
    assert nodes.core("a").deadline() == pytest.approx(nodes.now + COMMIT_NOTICE_S)
    nodes.advance(COMMIT_NOTICE_S / 2)
    assert notified_followers(nodes) == []
    nodes.traffic.clear()
    nodes.advance(COMMIT_NOTICE_S)
    assert sorted(notified_followers(nodes)) == ["b", "c"]
    assert nodes.sent("b", "append_reply") == []
    assert "x" in nodes.values("b")
    assert "x" in nodes.values("c")
    nodes.advance(COMMIT_NOTICE_S)
    assert len(notified_followers(nodes)) == 2


def test_the_commit_notice_is_delayed_in_a_stream() -> None:
    """In a stream of entries, the commit notice waits for twice the last interval between them."""
    nodes = ensemble_with_leader("ab")  # no follower is deferred
    for value in ("x", "y"):
        nodes.propose("a", value)
        nodes.settle()
        nodes.advance(0.8 * STREAM_S)
    assert notified_followers(nodes).count("b") == 1, "of the first, which none had come before"
    assert "y" not in nodes.values("b")
    nodes.advance(0.8 * STREAM_S)
    assert "y" in nodes.values("b")
    nodes.advance(STREAM_S)
    nodes.propose("a", "z")
    nodes.settle()
    nodes.advance(COMMIT_NOTICE_S)
    assert "z" in nodes.values("b"), "after a longer pause it is a lone entry"


def test_a_follower_with_a_caller_is_notified_immediately() -> None:
    """Only a follower with a waiting caller is notified of the commit immediately."""
    nodes = ensemble_with_leader()
    results = nodes.propose("b", "x")
    nodes.settle()
    assert results == [(nodes.values("a")["x"][0], 0)]
    assert set(notified_followers(nodes)) == {"b"}
    assert "x" not in nodes.values("c")


def test_a_notice_covers_only_acknowledged_entries() -> None:
    """A follower is told of a commit once the leader knows that it has the entry."""
    nodes = ensemble_with_leader()
    nodes.held.add(("c", "a"))
    nodes.propose("a", "x")
    nodes.settle()
    nodes.advance(COMMIT_NOTICE_S)
    assert notified_followers(nodes) == ["b"]
    nodes.held.clear()
    nodes.settle()
    nodes.advance(COMMIT_NOTICE_S)
    assert notified_followers(nodes) == ["b", "c"]


def test_a_sole_voter_commits_without_waiting_for_a_timer() -> None:
    """No reply of a follower makes it run the commit rule again after its fsync."""
    nodes = ensemble_with_leader("a")
    assert nodes.propose("a", "x")
