"""Membership changes and leadership transfers in a scripted cluster."""

import pytest

from cluster.core.raft.leader import CATCH_UP_ENTRIES_MAX
from tests.cluster.core.raft.ensemble import TIMING, Ensemble, ensemble_with_leader, hold
from tremula.errors import LeaderChanged, NoLeader, NotLeader, Rejected


def reason(responses: list[object]) -> str:
    (result,) = responses
    assert isinstance(result, Rejected)
    return result.reason


# --- learners ---


def test_a_learner_does_not_count() -> None:
    """An entry that only the leader and learners have is not committed."""
    nodes = ensemble_with_leader("ab", "cde")
    nodes.isolate("b")
    results = nodes.propose("a", "x")
    nodes.settle()
    for learner in "cde":
        assert nodes.core(learner).log.last == nodes.core("a").log.last
    assert results == []
    nodes.join("a", "b")
    nodes.settle()
    assert len(results) == 1


def test_a_learner_does_not_keep_a_leader_in_power() -> None:
    """A learner's responses count neither for check-quorum nor for confirming a read."""
    nodes = ensemble_with_leader("ab", "c")
    nodes.isolate("b")
    results = nodes.read("a")
    nodes.pass_time(3 * TIMING.election_max)
    assert not nodes.core("a").is_leader
    assert [type(result) for result in results] == [NoLeader]


def test_a_learner_takes_no_part_in_elections() -> None:
    """A learner never starts an election and is never asked for a vote, even without a leader."""
    nodes = ensemble_with_leader("ab", "c")
    nodes.crash("a")
    nodes.pass_time(10 * TIMING.election_max)
    assert nodes.core("c").role == "learner"
    assert nodes.sent("c", "pre_vote") == []
    assert nodes.core("c").deadline() == float("inf")
    assert {s.target for s in nodes.sent("b", "pre_vote")} == {"a"}
    assert not nodes.core("b").is_leader


def test_a_learner_applies_and_serves_like_the_others() -> None:
    """A learner forwards proposals and reads to the leader, and applies entries like a voter."""
    nodes = ensemble_with_leader("ab", "c")
    results = nodes.propose("c", "x")
    nodes.settle()
    assert len(results) == 1
    read = nodes.read("c")
    nodes.settle()
    assert read == [None]
    assert "x" in nodes.values("c")


# --- changes ---


def test_a_node_is_added_learns_and_is_promoted() -> None:
    """A new node joins as a learner, and counts towards the quorum once it is promoted."""
    nodes = ensemble_with_leader(outsiders="d")
    assert nodes.core("d").role == "outsider"
    results = nodes.change("a", "added_learner", "d")
    nodes.advance(TIMING.heartbeat)
    assert len(results) == 1
    assert nodes.core("d").role == "learner"
    promoted = nodes.change("a", "promoted", "d")
    nodes.advance(TIMING.heartbeat)
    assert len(promoted) == 1
    assert not isinstance(promoted[0], Exception)
    for name in "abcd":
        assert nodes.core(name).members.voters == ("a", "b", "c", "d")
    nodes.isolate("b")
    nodes.isolate("c")
    counts = nodes.propose("a", "x")
    nodes.settle()
    assert counts == []
    nodes.join("a", "c")
    nodes.settle()
    assert len(counts) == 1


def test_a_learner_that_lags_is_not_promoted() -> None:
    """A learner cannot be promoted until it has caught up with the leader."""
    nodes = ensemble_with_leader(outsiders="d")
    nodes.change("a", "added_learner", "d")
    nodes.advance(TIMING.heartbeat)
    nodes.isolate("d")
    assert reason(nodes.change("a", "promoted", "d")) == "member_lags"
    for number in range(CATCH_UP_ENTRIES_MAX + 1):
        nodes.propose("a", str(number))
        nodes.settle()
    nodes.held.add(("d", "a"))
    nodes.join("a", "d")
    nodes.settle()
    assert reason(nodes.change("a", "promoted", "d")) == "member_lags"
    nodes.held.clear()
    nodes.advance(TIMING.heartbeat)
    promoted = nodes.change("a", "promoted", "d")
    nodes.advance(TIMING.heartbeat)
    assert not isinstance(promoted[0], Exception)
    assert nodes.core("d").role == "follower"


def test_one_change_at_a_time() -> None:
    """A membership change is rejected until the previous one is committed and applied (thesis
    §4.1)."""
    nodes = ensemble_with_leader(outsiders="de")
    nodes.held |= {("b", "a"), ("c", "a"), ("d", "a")}
    first = nodes.change("a", "added_learner", "d")
    assert reason(nodes.change("a", "added_learner", "e")) == "membership_change_pending"
    nodes.held.clear()
    nodes.advance(TIMING.heartbeat)
    assert len(first) == 1
    second = nodes.change("a", "added_learner", "e")
    nodes.advance(TIMING.heartbeat)
    assert not isinstance(second[0], Exception)


def test_a_new_leader_changes_nothing_before_its_first_entry_is_committed() -> None:
    """A new leader must commit an entry first, or two leaders' changes could form disjoint
    quorums."""
    nodes = Ensemble(outsiders="d")
    nodes.alter = hold(nodes, "append_reply")
    nodes.until(lambda: nodes.core("a").is_leader)
    assert reason(nodes.change("a", "added_learner", "d")) == "membership_change_pending"
    nodes.alter = lambda sent: sent.message
    nodes.held.clear()
    nodes.settle()
    added = nodes.change("a", "added_learner", "d")
    nodes.settle()
    assert len(added) == 1
    assert not isinstance(added[0], Exception)


def test_an_invalid_change_is_rejected_with_a_reason() -> None:
    """An invalid membership change is rejected with a reason and is not appended to the log."""
    nodes = ensemble_with_leader("abc", "d")
    last = nodes.core("a").log.last
    assert reason(nodes.change("a", "added_learner", "b")) == "member_exists"
    assert reason(nodes.change("a", "promoted", "b")) == "member_exists"
    assert reason(nodes.change("a", "promoted", "z")) == "unknown_member"
    assert reason(nodes.change("a", "removed", "z")) == "unknown_member"
    assert reason(nodes.change("a", "removed", "a")) == "member_leads"
    assert [type(result) for result in nodes.change("b", "removed", "c")] == [NotLeader]
    assert nodes.core("a").log.last == last


def test_a_removed_node_does_not_disrupt_the_cluster() -> None:
    """A removed node can neither depose the leader nor count towards its quorum."""
    nodes = ensemble_with_leader()
    removed = nodes.change("a", "removed", "c")
    nodes.advance(TIMING.heartbeat)
    assert len(removed) == 1
    assert nodes.core("a").members.voters == ("a", "b")
    nodes.pass_time(5 * TIMING.election_max)
    assert nodes.core("a").is_leader
    assert nodes.core("a").term == 1
    nodes.isolate("b")
    results = nodes.propose("a", "x")
    nodes.settle()
    assert results == [], "the removed node does not count"


def test_a_change_that_was_not_committed_is_rolled_back() -> None:
    """Overwriting a membership entry reverts its configuration and fails its caller (thesis
    §4.1)."""
    nodes = ensemble_with_leader(outsiders="d")
    nodes.prefer_candidate("b")
    nodes.isolate("a")
    results = nodes.change("a", "added_learner", "d")
    assert nodes.core("a").members.learners == ("d",)
    nodes.elect("b")
    for other in "bc":
        nodes.join("a", other)
    nodes.until(lambda: nodes.core("a").leader == "b" and nodes.core("a").members.learners == ())
    assert nodes.core("a").members == nodes.initial_members
    assert len(results) == 1
    assert isinstance(results[0], Exception)


def test_a_rolled_back_promotion_does_not_affect_the_quorum() -> None:
    """A leader whose promotion entry was rolled back uses the old quorum when it leads again."""
    nodes = ensemble_with_leader("abc", "d")
    nodes.prefer_candidate("b")
    for other in "bc":
        nodes.cut("a", other)
    nodes.change("a", "promoted", "d")
    assert nodes.core("a").members.quorum == 3
    nodes.cut("a", "d")
    nodes.elect("b")
    nodes.join("a", "b")
    nodes.until(lambda: nodes.core("a").applied_index == nodes.core("b").applied_index)
    assert nodes.core("a").members.learners == ("d",)
    for name in "cd":
        nodes.isolate(name)
    nodes.prefer_candidate("a")
    nodes.core("b").transfer_leadership(nodes.now, "a", lambda result: None)
    nodes.until(lambda: nodes.core("a").ready_to_lead)
    results = nodes.propose("a", "x")
    nodes.settle()
    assert len(results) == 1


def test_the_configuration_is_recovered_from_the_log() -> None:
    """A restarted node uses the newest membership entry in its log, whether applied or not."""
    nodes = ensemble_with_leader(outsiders="d")
    nodes.change("a", "added_learner", "d")
    nodes.settle()
    nodes.crash("b")
    nodes.states["b"].lose_power()
    nodes.start("b")
    assert nodes.core("b").members.learners == ("d",)


# --- transfer of leadership ---


def transfer(nodes: Ensemble, target: str | None) -> list[object]:
    responses: list[object] = []
    nodes.core("a").transfer_leadership(nodes.now, target, responses.append)
    nodes.step("a")
    return responses


@pytest.mark.parametrize("target", ["b", None])
def test_leadership_moves_to_the_named_or_best_follower(target: str | None) -> None:
    """Leadership moves to the named or best follower without waiting for an election timeout."""
    nodes = ensemble_with_leader()
    if target is None:
        nodes.isolate("c")
    results = transfer(nodes, target)
    nodes.settle()
    nodes.advance(0.001)
    assert nodes.core("b").is_leader
    assert results == [None]
    assert nodes.core("a").leader == "b"


def test_a_transfer_holds_proposals_until_it_times_out() -> None:
    """Proposals are held during a transfer, and proceed once it times out."""
    nodes = ensemble_with_leader()
    nodes.held.add(("b", "a"))
    nodes.propose("a", "before")
    nodes.settle()
    results = transfer(nodes, "b")
    last = nodes.core("a").log.last
    held = nodes.propose("a", "held")
    nodes.pass_time(TIMING.election_max / 2)
    assert nodes.core("a").log.last == last
    assert (results, held) == ([], [])
    nodes.pass_time(TIMING.election_max)
    assert reason(results) == "transfer_failed"
    assert nodes.core("a").is_leader
    assert len(held) == 1
    assert isinstance(held[0], tuple)


def test_a_transfer_fails_if_the_target_dies_as_a_candidate() -> None:
    """Its request for votes has deposed the leader, but it has not won."""
    nodes = ensemble_with_leader()
    results = transfer(nodes, "b")
    while nodes.core("a").is_leader:
        assert nodes.deliver(1)
    nodes.crash("b")
    assert results == []
    nodes.elect("a")
    assert reason(results) == "transfer_failed"


def test_a_transfer_has_an_unknown_outcome_if_no_leader_is_heard() -> None:
    """The old leader is cut off during the election, which the target wins."""
    nodes = ensemble_with_leader()
    results = transfer(nodes, "b")
    while nodes.core("a").is_leader:
        assert nodes.deliver(1)
    nodes.isolate("a")
    nodes.pass_time(2 * TIMING.election_max)
    assert nodes.core("b").is_leader
    assert [type(result) for result in results] == [LeaderChanged]


def test_held_proposals_go_to_the_new_leader() -> None:
    """Proposals held during a transfer go to the new leader and get exactly one response each."""
    nodes = ensemble_with_leader()
    nodes.held.add(("a", "b"))
    transfer(nodes, "b")
    responses = [nodes.propose("a", "x"), nodes.propose("c", "y")]
    nodes.held.clear()
    nodes.pass_time(TIMING.election_max)
    assert nodes.core("b").is_leader
    assert nodes.values("b").keys() >= {"x"}
    assert [len(result) for result in responses] == [1, 1]
    assert isinstance(responses[0][0], tuple)


def test_an_invalid_transfer_is_rejected() -> None:
    """A transfer to a non-voter or offline node, during another, or from a follower is rejected."""
    nodes = ensemble_with_leader("abc", "d")
    assert reason(transfer(nodes, "d")) == "unknown_member"
    assert reason(transfer(nodes, "z")) == "unknown_member"
    assert transfer(nodes, "a") == [None]
    nodes.isolate("c")
    assert reason(transfer(nodes, "c")) == "unknown_member"
    nodes.held.add(("a", "b"))
    assert transfer(nodes, "b") == []
    assert reason(transfer(nodes, "b")) == "transfer_pending"
    responses: list[object] = []
    nodes.core("b").transfer_leadership(nodes.now, None, responses.append)
    assert [type(result) for result in responses] == [NotLeader]


def test_only_the_leader_can_trigger_an_election() -> None:
    """`timeout_now` starts an election only on a voter, and only if the current leader sent it."""
    nodes = ensemble_with_leader("abc", "d")
    nodes.step("b", ("c", {"type": "timeout_now", "term": 1}))
    nodes.step("b", ("a", {"type": "timeout_now", "term": 0}))
    nodes.step("d", ("a", {"type": "timeout_now", "term": 1}))
    nodes.settle()
    assert nodes.core("a").is_leader
    assert {nodes.core(name).term for name in "abcd"} == {1}
    nodes.step("b", ("a", {"type": "timeout_now", "term": 1}))
    nodes.settle()
    assert nodes.core("b").is_leader


def test_a_removal_that_would_cost_the_quorum_is_refused() -> None:
    """With one of three voters down, only that voter can be removed.

    Seed 1113 found a cluster that had removed its last healthy follower.
    """
    nodes = ensemble_with_leader()
    nodes.isolate("c")
    nodes.pass_time(2 * TIMING.election_max)
    assert reason(nodes.change("a", "removed", "b")) == "quorum_at_risk"
    removed = nodes.change("a", "removed", "c")
    nodes.advance(TIMING.heartbeat)
    assert not isinstance(removed[0], Exception)
    assert nodes.core("a").members.voters == ("a", "b")


def test_a_new_leader_removes_no_voter_before_it_has_heard_enough_others() -> None:
    """A new leader refuses a removal until enough of the remaining voters have responded.

    Seed 10110 found a new leader that removed the last healthy voter.
    """
    nodes = ensemble_with_leader()
    nodes.isolate("c")
    nodes.until(lambda: nodes.core("a").ready_to_lead)
    nodes.core("a").transfer_leadership(nodes.now, "b", lambda result: None)
    nodes.until(lambda: nodes.core("b").ready_to_lead)
    assert reason(nodes.change("b", "removed", "a")) == "quorum_at_risk"
