"""ReadIndex rounds and linearizable reads: a stale read is never confirmed."""

import pytest

from cluster.core.raft.reads import ReadRounds
from tests.cluster.core.raft.ensemble import TIMING, Ensemble, hold
from tremula.errors import NoLeader


def test_a_round_confirms_itself_and_all_before_it() -> None:
    """Confirming a round gives each of its reads the commit index from when the round opened."""
    rounds = ReadRounds()
    results: list[tuple[str, int | None]] = []
    rounds.add(lambda index: results.append(("one", index)))
    rounds.open_round(5)
    rounds.add(lambda index: results.append(("two", index)))
    rounds.add(lambda index: results.append(("three", index)))
    rounds.open_round(7)
    rounds.add(lambda index: results.append(("four", index)))
    rounds.confirm(0)
    assert results == []
    rounds.confirm(1)
    assert results == [("one", 5)]
    rounds.confirm(2)
    assert results[1:] == [("two", 7), ("three", 7)]
    assert rounds.waiting


def test_lost_leadership_fails_every_read() -> None:
    """Losing leadership fails every read exactly once, whether or not its round has opened."""
    rounds = ReadRounds()
    results: list[int | None] = []
    rounds.add(results.append)
    rounds.open_round(5)
    rounds.add(results.append)
    rounds.fail()
    rounds.fail()
    rounds.confirm(9)
    assert results == [None, None]
    assert not rounds.waiting


@pytest.mark.parametrize("reader", ["a", "b"])
def test_a_read_sees_what_was_acknowledged_before(reader: str) -> None:
    """A read on the leader or a follower completes only once the local state has earlier writes."""
    nodes = Ensemble()
    nodes.elect("a")
    written = nodes.propose("a", "x")
    nodes.settle()
    assert len(written) == 1
    results = nodes.read(reader)
    assert results == []
    nodes.settle()
    assert results == [None]
    assert "x" in nodes.values(reader)


def test_a_leader_that_is_cut_off_serves_no_read() -> None:
    """An isolated leader serves no read; the read waits for a new leader and then times out."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.isolate("a")
    results = nodes.read("a")
    nodes.until(lambda: not nodes.core("a").is_leader)
    assert results == []
    nodes.pass_time(2 * TIMING.election_max)
    assert [type(result) for result in results] == [NoLeader]


def test_a_response_to_an_earlier_round_confirms_nothing() -> None:
    """Only responses to heartbeats sent after a read arrived can confirm that read."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.held |= {("b", "a"), ("c", "a")}
    nodes.advance(TIMING.heartbeat)  # the responses to these heartbeats stay in flight
    results = nodes.read("a")
    nodes.held |= {("a", "b"), ("a", "c")}
    nodes.held -= {("b", "a"), ("c", "a")}
    nodes.settle()
    assert results == []
    nodes.held.clear()
    nodes.settle()
    assert results == [None]


def test_a_new_leader_reads_only_after_its_first_entry_is_committed() -> None:
    """A new leader serves reads only after its first commit shows the commit index (thesis
    §6.4)."""
    nodes = Ensemble()
    nodes.alter = hold(nodes, "append_reply")
    nodes.until(lambda: nodes.core("a").is_leader)
    results = nodes.read("a")
    nodes.settle()
    assert results == []
    nodes.alter = lambda sent: sent.message
    nodes.held.clear()
    nodes.settle()
    assert results == [None]


def test_a_new_leader_serves_nothing_older_than_its_predecessor() -> None:
    """A new leader's first read includes a write that it did not yet know was committed."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.prefer_candidate("b")
    nodes.isolate("c")
    written = nodes.propose("a", "x")
    nodes.settle()
    assert len(written) == 1
    assert "x" not in nodes.values("b")
    nodes.crash("a")
    nodes.join("b", "c")
    nodes.alter = hold(nodes, "response_vote")
    nodes.until(lambda: nodes.core("b").is_candidate)
    seen: list[tuple[object, bool]] = []
    nodes.core("b").read(lambda result: seen.append((result, "x" in nodes.values("b"))))
    nodes.held.clear()
    nodes.settle()
    assert seen == [(None, True)]


def test_simultaneous_reads_share_a_round() -> None:
    """A hundred simultaneous reads cost one message per follower."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.settle()
    nodes.traffic.clear()
    results: list[object] = []
    for _ in range(100):
        nodes.core("a").read(results.append)
    nodes.step("a")
    nodes.settle()
    assert results == [None] * 100
    assert len(nodes.sent("a", "append_entries")) == 2


def test_a_read_without_a_leader_fails_after_a_while() -> None:
    """A read that never reaches a leader times out with the definite error `NoLeader`."""
    nodes = Ensemble()
    results = nodes.read("a")
    nodes.isolate("a")
    nodes.pass_time(2 * TIMING.election_max)
    assert [type(result) for result in results] == [NoLeader]


def test_a_follower_retries_a_read_after_a_disconnect() -> None:
    """A follower retries a read after reconnecting to the leader, which is harmless to repeat."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.held.add(("a", "b"))
    results = nodes.read("b")
    nodes.cut("a", "b")
    assert results == []
    nodes.held.clear()
    nodes.join("a", "b")
    nodes.settle()  # without a heartbeat
    assert results == [None]


@pytest.mark.parametrize("reader", ["a", "c"])
def test_reads_wait_for_the_next_leader(reader: str) -> None:
    """Reads pending on a leader or follower when the leader is cut off complete under the next
    one."""
    nodes = Ensemble()
    nodes.elect("a")
    nodes.held |= {("b", "a"), ("c", "a")}
    results = nodes.read(reader)
    nodes.prefer_candidate("b")
    nodes.isolate("a")
    nodes.until(lambda: nodes.core("b").ready_to_lead)
    nodes.held.clear()
    for other in "bc":
        nodes.join("a", other)
    nodes.pass_time(TIMING.election_min)
    assert nodes.core("a").leader == "b"
    assert results == [None]


@pytest.mark.parametrize(("voters", "down"), [("ab", "b"), ("abcd", "cd")])
def test_an_open_read_completes_when_a_removal_restores_the_quorum(voters: str, down: str) -> None:
    """No peer echoes a newer round afterwards, so the change itself must confirm the read."""
    nodes = Ensemble(voters)
    nodes.elect("a")
    for name in down:
        nodes.crash(name)
    results = nodes.read("a")
    nodes.settle()
    assert results == []
    nodes.change("a", "removed", down[-1])
    nodes.settle()
    assert results == [None]
