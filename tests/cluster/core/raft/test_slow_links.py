"""A message that takes longer than an election timeout to arrive costs no leader."""

import pytest

from tests.cluster.core.raft.ensemble import TIMING, Ensemble, ensemble_with_leader, hold
from tests.cluster.core.raft.lagging_peer import caught_up, with_lagging_peer


def trickle(nodes: Ensemble, source: str, target: str) -> None:
    """Let only parts of a message arrive for several election timeouts."""
    nodes.held.add((source, target))
    for _ in range(20):
        nodes.core(target).receive_part(nodes.now, source)
        nodes.pass_time(0.1)


@pytest.mark.parametrize("link", ["ab", "ba"])
def test_parts_of_a_message_keep_the_leader_but_prove_nothing(link: str) -> None:
    """The quorum needs this follower. Writes and reads wait for the whole message."""
    nodes = ensemble_with_leader("ab")
    written, read = nodes.propose("a", "k"), nodes.read("a")
    trickle(nodes, *link)
    assert [nodes.core(name).leader for name in "ab"] == ["a", "a"]
    assert written == read == []
    nodes.held.clear()
    nodes.settle()
    assert read == [None]
    assert "k" in nodes.values("a")


def test_parts_from_another_follower_do_not_keep_the_leader() -> None:
    """Only the leader's own bytes show that it is alive."""
    nodes = ensemble_with_leader()
    nodes.held.add(("a", "b"))
    trickle(nodes, "c", "b")
    assert nodes.core("b").leader is None


def test_a_follower_whose_leader_has_timed_out_keeps_a_chunk() -> None:
    """The chunk is not sent twice."""
    nodes = with_lagging_peer()
    nodes.alter = hold(nodes, "snapshot_reply")
    nodes.until(lambda: bool(nodes.held))
    nodes.alter = lambda sent: sent.message
    nodes.held = {("a", "c")}
    nodes.settle()  # the next chunks are now ahead of all heartbeats
    nodes.pass_time(2 * TIMING.election_max)
    assert nodes.core("c").leader is None
    nodes.held.clear()
    nodes.until(lambda: caught_up(nodes, "c"))
    offsets = [sent.message["offset"] for sent in nodes.sent("a", "snapshot_chunk")]
    assert len(offsets) == len(set(offsets))
