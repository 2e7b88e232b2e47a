"""The Raft core in a scripted cluster: what it sends and when, and leader stability."""

import pytest

from cluster.core.machine import operations
from cluster.core.raft.batch_delay import MAX_DELAY_S, MIN_DELAY_S
from cluster.core.raft.core import UNAPPLIED_ENTRIES_MAX, Bounds
from cluster.core.raft.leader import COMMIT_NOTICE_S
from cluster.core.raft.log import ForgottenEntries
from tests.cluster.core.raft.ensemble import TIMING, Ensemble, ensemble_with_leader
from tremula.errors import LeaderChanged, NoLeader, NotLeader


def propose_apart(nodes: Ensemble, count: int) -> list[list[object]]:
    """Propose at the leader, as separate entries while it allows, and return the result lists."""
    outcomes = []
    for number in range(count):
        outcomes.append(nodes.propose("a", str(number)))
        if nodes.core("a").delays_append(nodes.now):
            nodes.advance(MAX_DELAY_S)  # rare, because unsuccessful waits back off
    return outcomes


# --- messages ---


def test_followers_at_the_same_position_share_a_message() -> None:
    """Followers at the same position share one message object, unless one of them reconnected."""
    nodes = ensemble_with_leader()
    nodes.propose("a", "x")
    to_b, to_c = nodes.sent("a", "append_entries")
    assert to_b.message is to_c.message
    nodes.settle()
    nodes.cut("a", "c")
    nodes.join("a", "c")
    nodes.settle()
    nodes.traffic.clear()
    nodes.propose("a", "y")
    to_b, to_c = nodes.sent("a", "append_entries")
    assert to_c.message["flight"] == to_b.message["flight"] + 1
    assert to_c.message["entries"] == to_b.message["entries"]
    nodes.settle()
    nodes.advance(COMMIT_NOTICE_S)
    assert nodes.values("b").keys() == nodes.values("c").keys() == {"x", "y"}


# --- batching ---


def test_pending_proposals_share_one_entry() -> None:
    """Pending local and forwarded proposals are committed together in one entry."""
    nodes = ensemble_with_leader()
    index = nodes.core("a").log.last.index + 1
    responses: list[list[object]] = []
    nodes.held.add(("b", "a"))
    for number in range(20):
        responses.append(nodes.propose("b", str(number)))
    arrived = [("b", sent.message) for sent in nodes.sent("b", "forward")]
    nodes.cut("a", "b")
    nodes.join("a", "b")
    nodes.held.clear()
    assert [type(result) for outcomes in responses for result in outcomes] == [LeaderChanged] * 20

    outcomes: list[object] = []
    for number in range(20):
        nodes.core("a").proposals.add(
            operations.pack(0, 0, "set", [f"own-{number}", "v"]), outcomes.append
        )
    nodes.step("a", *arrived)
    nodes.settle()
    assert outcomes == [(index, position) for position in range(20)]
    assert [nodes.values("a")[str(number)][0] for number in range(20)] == [index] * 20


def test_proposals_are_batched_at_the_unapplied_limit() -> None:
    """At the limit on unapplied entries, further proposals wait and form fewer, larger entries."""
    nodes = ensemble_with_leader()
    nodes.held |= {("b", "a"), ("c", "a")}
    last = nodes.core("a").log.last.index
    responses = propose_apart(nodes, 3 * UNAPPLIED_ENTRIES_MAX)
    assert nodes.core("a").log.last.index == last + UNAPPLIED_ENTRIES_MAX
    nodes.held.clear()
    nodes.settle()
    assert all(len(result) == 1 for result in responses)
    assert nodes.core("a").log.last.index < last + 2 * UNAPPLIED_ENTRIES_MAX


def test_callers_that_come_back_together_share_an_entry() -> None:
    """The first returning caller waits for the others, for MIN_DELAY_S if entries are frequent."""
    nodes = ensemble_with_leader()
    core = nodes.core("a")
    outcomes: list[object] = []

    def propose(*names: str) -> None:
        for name in names:
            core.proposals.add(operations.pack(0, 0, "set", [name, "v"]), outcomes.append)
        nodes.step("a")

    propose("x", "y", "z")
    nodes.settle()
    last = core.log.last.index
    propose("x")
    assert core.deadline() == pytest.approx(nodes.now + MIN_DELAY_S)
    propose("y")
    assert (core.log.last.index, core.has_work(nodes.now)) == (last, False)
    propose("z")
    assert core.log.last.index == last + 1
    nodes.settle()
    assert outcomes[3:] == [(last + 1, 0), (last + 1, 1), (last + 1, 2)]

    propose("x")
    nodes.advance(MIN_DELAY_S / 2)
    assert core.log.last.index == last + 1
    nodes.advance(MIN_DELAY_S)
    assert core.log.last.index == last + 2
    nodes.settle()
    propose("x")  # after an unsuccessful wait, the leader appends immediately
    assert core.log.last.index == last + 3


def test_blocked_proposals_do_not_cause_busy_waiting() -> None:
    """If the batch delay is over but a transfer blocks appends, the loop sleeps instead of
    spinning."""
    nodes = ensemble_with_leader()
    core = nodes.core("a")
    for value in ("x", "y"):
        core.proposals.add(operations.pack(0, 0, "set", [value, "v"]), lambda result: None)
    nodes.step("a")
    nodes.settle()
    nodes.propose("a", "x")
    nodes.held |= {("a", "b"), ("a", "c")}
    core.transfer_leadership(nodes.now, "b", lambda result: None)
    nodes.advance(2 * MAX_DELAY_S)
    assert core.proposals.pending
    assert core.deadline() > nodes.now


def test_a_full_entry_is_not_delayed() -> None:
    """A proposal that fills an entry is appended without the batch delay."""
    nodes = ensemble_with_leader(bounds=Bounds(entry_bytes_max=100))
    core = nodes.core("a")
    for value in ("x", "y"):
        core.proposals.add(operations.pack(0, 0, "set", [value, value]), lambda result: None)
    nodes.step("a")
    nodes.settle()
    last = core.log.last.index
    nodes.propose("a", "x" * 100)
    assert core.log.last.index == last + 1


def test_an_entry_is_bounded() -> None:
    """Operations beyond `entry_operations_max` go into further entries."""
    nodes = ensemble_with_leader(bounds=Bounds(entry_operations_max=4))
    last = nodes.core("a").log.last.index
    payloads = [operations.pack(0, 0, "set", [str(n), "v"]) for n in range(10)]
    responses: list[object] = []
    for payload in payloads:
        nodes.core("a").proposals.add(payload, responses.append)
    nodes.step("a")
    nodes.settle()
    assert responses == [(last + 1 + n // 4, n % 4) for n in range(10)]


# --- before and after the fsync ---


def test_entries_leave_before_the_fsync_and_acknowledgements_after() -> None:
    """The leader sends entries before its fsync, but counts only durable copies (thesis
    §10.2.1)."""
    nodes = ensemble_with_leader()
    core = nodes.core("a")
    core.proposals.add(operations.pack(0, 0, "set", ["x", "v"]), lambda result: None)
    core.start_requests(nodes.now)
    early = core.before_fsync
    assert [message["type"] for _, message in early] == ["append_entries"] * 2
    assert core.log.persisted_index < core.log.last.index

    target, message = early[0]
    follower = nodes.core(target)
    follower.receive(nodes.now, "a", message)
    assert follower.before_fsync == []
    assert follower.log.dirty
    follower.log.commit()
    ((_, reply),) = follower.after_fsync
    assert reply["match"] == core.log.last.index

    commit = core.commit_index
    core.receive(nodes.now, target, reply)
    core.tick(nodes.now)
    assert core.commit_index == commit, "one durable copy of three is no quorum"
    core.log.commit()
    core.persisted(nodes.now, 0.0)
    assert core.commit_index == core.log.last.index


def test_a_committed_entry_is_applied_only_when_durable() -> None:
    """A follower that receives an entry with its commit applies it only after its own fsync."""
    nodes = ensemble_with_leader()
    nodes.isolate("c")
    nodes.propose("a", "x")
    nodes.settle()
    core = nodes.core("c")
    previous, entry = core.log.last, nodes.core("a").log.last
    message = {
        "type": "append_entries", "term": 1, "commit_index": entry.index, "flight": 0, "round": 0,
        "stall": 0.0, "fsync": 0.0, "wall": 0, "elapsed": 0,
        "entries": [list(entry)], "prevLogIdx": previous.index,
        "prevLogTerm": previous.term,
    }  # fmt: skip
    core.receive(nodes.now, "a", message)
    core.tick(nodes.now)
    assert core.commit_index == entry.index
    assert core.take_committed(10, 1 << 20) == []
    core.log.commit()
    assert core.take_committed(10, 1 << 20) == [entry]


def test_a_term_is_on_disk_before_its_entries_leave() -> None:
    """A single voter that becomes leader sends nothing to its learner before its term is
    durable."""
    nodes = Ensemble("a", "b")
    core = nodes.core("a")
    nodes.now += TIMING.election_max
    core.tick(nodes.now)
    assert core.is_leader
    assert core.log.term_dirty
    assert core.before_fsync == []
    assert [message["type"] for _, message in core.after_fsync] == ["append_entries"]


# --- losing and keeping leadership ---


def test_a_leader_without_a_quorum_steps_down() -> None:
    """An isolated leader steps down after an election timeout, and pending outcomes are unknown."""
    nodes = ensemble_with_leader()
    results = nodes.propose("a", "before")
    nodes.settle()
    nodes.isolate("a")
    lost = nodes.propose("a", "after")
    nodes.pass_time(TIMING.election_max / 2)
    assert nodes.core("a").is_leader
    nodes.pass_time(TIMING.election_max)
    assert nodes.core("a").role == "follower"
    assert nodes.core("a").leader is None
    assert len(results) == 1
    assert [type(result) for result in lost] == [LeaderChanged]


def test_a_leader_with_a_quorum_stays() -> None:
    """A leader keeps its role and term while one follower of two is unreachable."""
    nodes = ensemble_with_leader()
    nodes.isolate("c")
    nodes.pass_time(5 * TIMING.election_max)
    assert nodes.core("a").is_leader
    assert nodes.core("a").term == 1


def test_a_node_cut_off_from_the_leader_cannot_depose_it() -> None:
    """Nodes that hear the leader refuse pre-votes, so that no term increases (thesis §9.6)."""
    nodes = ensemble_with_leader()
    nodes.cut("a", "c")
    nodes.pass_time(5 * TIMING.election_max)
    assert nodes.sent("c", "pre_vote")
    granted = [s.message["granted"] for s in nodes.sent("b", "pre_vote_reply")]
    assert granted
    assert not any(granted)
    assert nodes.core("a").is_leader
    assert {nodes.core(name).term for name in "abc"} == {1}
    nodes.join("a", "c")
    nodes.pass_time(TIMING.election_max)
    assert nodes.core("c").leader == "a"
    assert nodes.core("c").term == 1


def test_a_stray_request_for_votes_moves_no_term() -> None:
    """A node with a live leader ignores a vote request, unless it is for a leadership transfer."""
    nodes = ensemble_with_leader()
    last = nodes.core("a").log.last
    request = {
        "type": "request_vote", "term": 9, "last_log_index": last.index + 9,
        "last_log_term": 9, "transfer": False,
    }  # fmt: skip
    for name in "ab":
        nodes.step(name, ("c", request))
        assert nodes.core(name).term == 1
    nodes.step("b", ("c", {**request, "transfer": True}))
    assert nodes.core("b").term == 9


def test_an_outdated_log_wins_no_pre_vote() -> None:
    """A node that lacks a committed entry is refused pre-votes (§5.4.1)."""
    nodes = ensemble_with_leader()
    nodes.isolate("c")
    nodes.propose("a", "x")
    nodes.settle()
    nodes.advance(COMMIT_NOTICE_S)
    nodes.join("b", "c")
    nodes.prefer_candidate("c")
    nodes.crash("a")
    nodes.pass_time(2 * TIMING.election_max)
    granted = [s.message["granted"] for s in nodes.sent("b", "pre_vote_reply")]
    assert granted
    assert not any(granted)
    nodes.elect("b")
    assert "x" in nodes.values("b")


def test_a_vote_counts_once_and_from_a_voter() -> None:
    """Duplicate votes, old votes, and votes from learners or non-members do not count."""
    nodes = Ensemble("abcde", "f")
    nodes.alter = lambda sent: None if sent.message["type"] == "response_vote" else sent.message
    nodes.until(lambda: nodes.core("a").is_candidate)
    term = nodes.core("a").term
    vote = {"type": "response_vote", "term": term, "wall": 0}
    for voter in ("b", "b", "f", "z", "b"):
        nodes.step("a", (voter, vote))
    assert nodes.core("a").is_candidate
    nodes.step("a", ("c", {**vote, "term": term - 1}))
    assert nodes.core("a").is_candidate
    nodes.step("a", ("c", vote))
    assert nodes.core("a").is_leader


def test_a_proposal_without_a_leader_fails_after_a_while() -> None:
    """A proposal that never reaches a leader times out with the definite error `NoLeader`."""
    nodes = Ensemble()
    nodes.isolate("a")
    results = nodes.propose("a", "x")
    nodes.pass_time(TIMING.election_min)
    assert results == []
    nodes.pass_time(TIMING.election_max)
    assert [type(result) for result in results] == [NoLeader]


def test_an_old_leaders_entries_are_replaced() -> None:
    """A deposed leader's unreplicated entries are replaced, and its caller gets `LeaderChanged`."""
    nodes = ensemble_with_leader()
    nodes.prefer_candidate("b")
    nodes.isolate("a")
    lost = nodes.propose("a", "lost")
    nodes.elect("b")
    kept = nodes.propose("b", "kept")
    nodes.settle()
    nodes.join("a", "b")
    nodes.join("a", "c")
    nodes.until(lambda: "kept" in nodes.values("a"))
    assert nodes.values("a") == nodes.values("b")
    assert "lost" not in nodes.values("a")
    assert [type(result) for result in lost] == [LeaderChanged]
    assert len(kept) == 1


def test_read_rounds_of_an_earlier_term_confirm_nothing() -> None:
    """A reply to a heartbeat from the leader's earlier term does not confirm a read.

    Seed 48 with three full nodes served a read that way, from a paused leader that was re-elected.
    """
    nodes = ensemble_with_leader()
    first = nodes.core("a").term
    for cut_off, leader in (("a", "b"), ("b", "a")):
        nodes.isolate(cut_off)
        nodes.elect(leader)
        for other in "abc".replace(cut_off, ""):
            nodes.join(cut_off, other)
        nodes.pass_time(0.2)
    assert nodes.core("a").term > first
    late = {
        "type": "append_entries", "term": first, "commit_index": 1, "flight": 0, "round": 99,
        "stall": 0.0, "fsync": 0.0, "wall": 0, "elapsed": 0,
    }  # fmt: skip
    nodes.step("b", ("a", late))
    nodes.settle()
    nodes.isolate("a")
    assert nodes.read("a") == []


def test_a_node_that_forgot_what_it_acknowledged_stops() -> None:
    """A node stops if a heartbeat commits past its log, because it has lost acknowledged
    entries."""
    nodes = ensemble_with_leader()
    last = nodes.core("b").log.last.index
    heartbeat = {
        "type": "append_entries", "term": 1, "commit_index": last + 1, "flight": 0, "round": 0,
        "stall": 0.0, "fsync": 0.0, "elapsed": 0,
        "wall": 0,
    }  # fmt: skip
    with pytest.raises(ForgottenEntries, match=f"ends at index {last}"):
        nodes.step("b", ("a", heartbeat))


# --- forwarded proposals ---


@pytest.mark.parametrize("delivered", range(0, 40, 2))
def test_forwarded_proposals_get_one_response_if_the_leader_dies(delivered: int) -> None:
    """Whenever the leader dies, each proposal gets one response that is consistent with the
    state."""
    nodes = ensemble_with_leader()
    nodes.prefer_candidate("b")
    responses: dict[str, list[object]] = {}
    for number in range(6):
        responses[f"c{number}"] = nodes.propose("c", f"c{number}")
        responses[f"b{number}"] = nodes.propose("b", f"b{number}")
        nodes.deliver(delivered // 6)
    nodes.crash("a")
    nodes.until(lambda: any(nodes.core(name).ready_to_lead for name in "bc"))
    responses["late"] = nodes.propose("c", "late")
    nodes.pass_time(2 * TIMING.election_max)

    values = nodes.values("b")
    assert values == nodes.values("c")
    for key, outcomes in responses.items():
        assert len(outcomes) == 1, key
        if isinstance(outcomes[0], tuple):
            assert values[key][0] == outcomes[0][0]
        elif isinstance(outcomes[0], NotLeader | NoLeader):
            assert key not in values
        else:
            assert isinstance(outcomes[0], LeaderChanged)
    assert isinstance(responses["late"][0], tuple)


def test_a_deposed_leader_rejects_unappended_proposals() -> None:
    """A leader that steps down rejects unappended forwarded proposals with the definite
    `NotLeader`."""
    nodes = ensemble_with_leader()
    nodes.alter = lambda sent: None if sent.message["type"] == "append_reply" else sent.message
    propose_apart(nodes, UNAPPLIED_ENTRIES_MAX)
    results = nodes.propose("b", "x")
    nodes.until(lambda: not nodes.core("a").is_leader)
    assert [type(result) for result in results] == [NotLeader]


def test_a_lost_forward_reply_gives_an_unknown_outcome() -> None:
    """If the session breaks before the leader responds to a forward, the outcome is unknown."""
    nodes = ensemble_with_leader()
    nodes.held.add(("a", "b"))
    results = nodes.propose("b", "x")
    nodes.settle()
    assert results == []
    nodes.cut("a", "b")
    assert [type(result) for result in results] == [LeaderChanged]
    nodes.advance(TIMING.heartbeat)
    assert "x" in nodes.values("c")


def test_proposals_wait_at_a_follower_for_a_session_with_the_leader() -> None:
    """A follower holds proposals while it knows the leader but is not connected to it."""
    nodes = ensemble_with_leader()
    nodes.cut("a", "b")
    results = nodes.propose("b", "x")
    nodes.advance(TIMING.heartbeat)
    assert results == []
    nodes.join("a", "b")
    nodes.advance(TIMING.heartbeat)
    assert len(results) == 1
    assert "x" in nodes.values("b")


def test_a_slow_leader_disk_extends_election_timeouts() -> None:
    """Followers extend their election timeout when the leader reports a slow fsync."""
    nodes = ensemble_with_leader()
    nodes.core("a").persisted(nodes.now, 1.0)
    nodes.advance(TIMING.heartbeat)
    nodes.held |= {("a", "b"), ("a", "c")}
    nodes.pass_time(1.0)
    assert not nodes.sent("b", "pre_vote")
    nodes.pass_time(1.0)
    assert nodes.sent("b", "pre_vote")


def test_slow_follower_disks_extend_the_quorum_timeout() -> None:
    """The leader extends its check-quorum timeout when followers report a slow fsync."""
    nodes = ensemble_with_leader()
    for name in "bc":
        nodes.core(name).persisted(nodes.now, 1.0)
    nodes.advance(TIMING.heartbeat)
    nodes.isolate("a")
    nodes.pass_time(TIMING.election_max + 0.5)
    assert nodes.core("a").is_leader
    nodes.pass_time(1.0)
    assert not nodes.core("a").is_leader


def test_a_nodes_own_stall_does_not_cause_a_timeout() -> None:
    """Neither a leader nor a follower counts its own stall towards its timeouts."""
    nodes = ensemble_with_leader()
    nodes.now += 10.0
    for name in "ab":
        nodes.drivers[name].step(nodes.now, (), stalled=10.0)
    assert nodes.core("a").is_leader
    assert not nodes.sent("b", "pre_vote")
    nodes.drivers["c"].step(nodes.now, ())
    assert nodes.sent("c", "pre_vote")
    nodes.held.add(("a", "b"))
    nodes.settle()
    assert [s.message["granted"] for s in nodes.sent("b", "pre_vote_reply")] == [False]
    assert nodes.core("a").is_leader


def test_a_stall_is_discounted_before_queued_messages() -> None:
    """After a stall, a follower refuses a pre-vote even before it reads the queued heartbeats."""
    nodes = ensemble_with_leader()
    last = nodes.core("b").log.last
    position = {"last_log_index": last.index, "last_log_term": last.term}
    nodes.now += 10.0
    requests = [("c", {"type": "pre_vote", "term": 2, **position})]
    nodes.drivers["b"].step(nodes.now, requests, stalled=10.0)
    assert [s.message["granted"] for s in nodes.sent("b", "pre_vote_reply")] == [False]


def test_a_follower_stall_does_not_delay_a_later_election() -> None:
    """A heartbeat queued during a stall counts as received now, so a later election is not
    delayed."""
    nodes = ensemble_with_leader()
    nodes.prefer_candidate("c")
    nodes.held |= {("a", "b"), ("a", "c")}
    nodes.advance(TIMING.heartbeat)
    waiting = nodes.sent("a", "append_entries")[-2:]
    nodes.now += 10.0
    for sent in waiting:
        nodes.drivers[sent.target].step(nodes.now, [("a", sent.message)], stalled=10.0)
    died = nodes.now
    nodes.crash("a")
    nodes.until(lambda: any(nodes.core(name).ready_to_lead for name in "bc"))
    assert nodes.now - died < 2 * TIMING.election_max


def test_a_leader_stall_does_not_delay_stepping_down() -> None:
    """Replies queued during a stall count as received now, so the leader still steps down on
    time."""
    nodes = ensemble_with_leader()
    nodes.held |= {("b", "a"), ("c", "a")}
    nodes.advance(TIMING.heartbeat)
    replies = [(name, nodes.sent(name, "append_reply")[-1].message) for name in "bc"]
    nodes.now += 10.0
    nodes.drivers["a"].step(nodes.now, replies, stalled=10.0)
    assert nodes.core("a").is_leader
    nodes.isolate("a")
    nodes.pass_time(2 * TIMING.election_max)
    assert not nodes.core("a").is_leader


@pytest.mark.parametrize("late_s", [0.055, 0.5, 10.0])
def test_a_node_whose_timers_are_always_late_campaigns(late_s: float) -> None:
    """Only a few stalls extend an election timeout."""
    nodes = ensemble_with_leader()
    nodes.crash("a")
    for _ in range(10):
        name = min("bc", key=lambda name: nodes.drivers[name].deadline)
        driver = nodes.drivers[name]
        nodes.now = max(nodes.now, driver.deadline + late_s)
        driver.step(nodes.now, (), stalled=late_s + 0.001)
        nodes.settle()
    assert nodes.core("b").is_leader or nodes.core("c").is_leader


def test_nodes_that_stall_in_every_step_still_time_out() -> None:
    """The isolated leader steps down, and a follower campaigns."""
    nodes = ensemble_with_leader()
    nodes.isolate("a")
    for _ in range(20):
        nodes.now += 0.1
        for driver in nodes.drivers.values():
            driver.step(nodes.now, (), stalled=0.1)
    assert not nodes.core("a").is_leader
    assert nodes.sent("b", "pre_vote")


def test_a_slow_disk_counts_for_admission_only_if_writes_wait_for_it() -> None:
    """The disk counts on its own node, and on all nodes once the majority needs it."""
    nodes = ensemble_with_leader()
    nodes.core("b").fsync_s = 0.2
    nodes.pass_time(0.2)
    assert [nodes.core(name).commit_fsync_s for name in "abc"] == [0, 0.2, 0]
    nodes.core("c").fsync_s = 0.1
    nodes.pass_time(0.2)
    assert [nodes.core(name).commit_fsync_s for name in "abc"] == [0.1, 0.2, 0.1]
    nodes.crash("c")
    nodes.pass_time(1)
    assert nodes.core("a").commit_fsync_s == 0.2
