"""Each invariant check fails on a synthetic violation and passes on correct behaviour."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import apsw
import msgpack
import pytest

from cluster.core.machine import operations
from cluster.core.raft.core import Core
from cluster.core.raft.log import LogEntry, MemoryTail
from cluster.core.raft.membership import Member, Membership
from pubsub import groups
from simulation.invariants import Invariants
from simulation.node.cursors import (
    CursorChecker,
    GroupColumns,
    PartitionColumns,
    read_groups,
    step_of,
)
from simulation.violation import Violation

EPOCH_MS = 1_000_000
MEMBERS = Membership(Member(name, f"uid-{name}", f"{name}:1", "voter") for name in "abc")


class FakeDisk:
    """A disk that holds a prefix of a log."""

    def __init__(self, log: MemoryTail) -> None:
        self.log = log
        self.term = log.term
        self.last_index = log.last.index

    def holds(self, index: int, term: int) -> bool:
        entry = self.log.get(index)
        return index <= self.last_index and entry is not None and entry.term == term


class FakeNode:
    """The Raft state of a node, with one entry for each of `terms`."""

    def __init__(self, cluster: FakeCluster, name: str, terms: list[int]) -> None:
        self.name = name
        self.uid = f"uid-{name}"
        self.skew_ms = 0
        entries = [LogEntry(b"\x01", 1, 0)]
        entries += [LogEntry(b"\x00%d" % i, i, term) for i, term in enumerate(terms, 2)]
        self.log = MemoryTail(entries, entries[-1].term, None)
        self.disk = cluster.disks[self.uid] = FakeDisk(self.log)
        self.raft = SimpleNamespace(
            term=self.log.term, is_leader=False, commit_index=1, members=MEMBERS, log=self.log
        )
        self.core = cast(Core, self.raft)

    def entry(self, index: int) -> LogEntry:
        entry = self.log.get(index)
        assert entry is not None
        return entry


class FakeCluster:
    """Three nodes with logs of the given terms, and their checks. The first node is the leader."""

    def __init__(self, *terms: list[int]) -> None:
        self.disks: dict[str, FakeDisk] = {}
        self.seconds = 100.0
        founders = {member.name: member.uid for member in MEMBERS.members}
        self.checks = Invariants(self.disks, founders, lambda: self.seconds, EPOCH_MS)
        self.nodes = [FakeNode(self, n, list(t)) for n, t in zip("abc", terms, strict=True)]
        self.nodes[0].raft.is_leader = True

    def vote(self, voter: FakeNode, candidate: FakeNode) -> None:
        term = voter.disk.term = candidate.raft.term
        self.checks.check_send(voter, candidate.name, {"type": "response_vote", "term": term})

    def commit(self, index: int) -> None:
        leader = self.nodes[0]
        leader.raft.commit_index = index
        self.checks.check_send(
            leader, "b", {"type": "append_entries", "term": leader.raft.term, "commit_index": index}
        )


def assert_violation(what: str, check: Callable[[], None]) -> None:
    with pytest.raises(Violation, match=what):
        check()


def test_correct_behaviour_passes() -> None:
    """A majority commit and the election of an up-to-date leader pass the checks."""
    cluster = FakeCluster([1, 1, 1], [1, 1, 1], [1])
    a, b, c = cluster.nodes
    cluster.vote(b, a)
    cluster.checks.check_leader(a)
    cluster.commit(4)
    for node in cluster.nodes:
        cluster.checks.check_append(node)
    cluster.checks.check_apply(b, b.entry(4))
    cluster.checks.check_send(b, "a", {"type": "append_reply", "term": 1, "match": 4})
    cluster.checks.check_send(c, "b", {"type": "response_vote", "term": 1})
    b.raft.term = b.disk.term = b.log.term = 2
    b.log.voted_for = "b"
    cluster.checks.check_send(b, "c", {"type": "request_vote", "term": 2})
    cluster.vote(c, b)
    cluster.checks.check_leader(b)
    cluster.checks.check_truncation(c, [LogEntry(b"\x00other", 3, 0)])
    cluster.checks.check_restart(b, 2, 4, 1)
    cluster.checks.check_clocks(a, EPOCH_MS + 100_000, 100_000)


def test_two_leaders_of_one_term_are_found() -> None:
    """A term has at most one leader (§5.2), which may be observed more than once."""
    cluster = FakeCluster([1], [1], [1])
    a, b, _ = cluster.nodes
    cluster.vote(b, a)
    cluster.checks.check_leader(a)
    cluster.checks.check_leader(a)
    assert_violation("a and b both lead term 1", lambda: cluster.checks.check_leader(b))


def test_a_leader_without_a_committed_entry_is_found() -> None:
    """A leader must have every committed entry (§5.4)."""
    cluster = FakeCluster([1, 1], [1, 1], [1])
    cluster.commit(3)
    c = cluster.nodes[2]
    c.raft.term = 2
    assert_violation("leads term 2 without entry 3", lambda: cluster.checks.check_leader(c))


def test_an_entry_that_only_a_minority_has_on_disk_is_not_committed() -> None:
    """Entries that are only in memory do not count towards a quorum (§5.3)."""
    cluster = FakeCluster([1, 1], [1, 1], [1])
    cluster.disks["uid-b"].last_index = 2
    assert_violation(r"on the disks of \['a'\]", lambda: cluster.commit(3))


def test_a_leaders_own_list_of_voters_is_not_trusted() -> None:
    """No entry of its log has removed the others."""
    cluster = FakeCluster([1, 1], [1], [1])
    a = cluster.nodes[0]
    a.raft.members = MEMBERS.without("b").without("c")
    assert_violation("for 3 voters", lambda: cluster.commit(3))
    assert_violation("is elected by", lambda: cluster.checks.check_leader(a))
    assert_violation("uses the members", lambda: cluster.checks.check_append(a))


def test_a_leader_does_not_commit_an_old_terms_entry_by_its_copies() -> None:
    """An entry of an earlier term is not committed by counting replicas (§5.4.2)."""
    cluster = FakeCluster([1], [1], [1])
    cluster.nodes[0].raft.term = 2
    assert_violation("commits 2 of term 1 in term 2", lambda: cluster.commit(2))


def test_a_committed_index_has_one_term() -> None:
    """Committing a different entry at a committed index is detected."""
    cluster = FakeCluster([1], [1], [2])
    cluster.commit(2)
    c = cluster.nodes[2]
    assert_violation("it was of 1", lambda: cluster.checks._check_commit(c, 2))


def test_a_truncated_entry_must_not_be_committed() -> None:
    """Truncating a committed entry removes it from a disk that the quorum counted (§5.4)."""
    cluster = FakeCluster([1], [1], [1])
    cluster.commit(2)
    b = cluster.nodes[1]
    assert_violation(
        "drops the committed entry 2", lambda: cluster.checks.check_truncation(b, [b.entry(2)])
    )


def test_a_second_vote_in_a_term_is_found() -> None:
    """Votes are tracked per data directory, so a restart does not allow a second vote."""
    cluster = FakeCluster([1], [1], [1])
    c = cluster.nodes[2]
    cluster.checks.check_send(c, "a", {"type": "response_vote", "term": 1})
    vote = {"type": "response_vote", "term": 1}
    assert_violation("votes for a and b in term 1", lambda: cluster.checks.check_send(c, "b", vote))


def test_a_vote_that_is_not_on_disk_is_found() -> None:
    """A vote must be on stable storage before it is sent (Fig. 2)."""
    cluster = FakeCluster([1], [1], [1])
    request = {"type": "request_vote", "term": 2}
    assert_violation(
        "not on its disk", lambda: cluster.checks.check_send(cluster.nodes[0], "b", request)
    )


@pytest.mark.parametrize(
    ("kind", "key"), [("append_reply", "match"), ("snapshot_reply", "installed")]
)
def test_acknowledgement_before_sync_is_found(kind: str, key: str) -> None:
    """Entries must be on stable storage before they are acknowledged (Fig. 2)."""
    cluster = FakeCluster([1], [1], [1])
    reply = {"type": kind, "term": 1, key: 3}
    assert_violation(
        "its disk ends at 2", lambda: cluster.checks.check_send(cluster.nodes[1], "a", reply)
    )


@pytest.mark.parametrize("other", [LogEntry(b"\x00other", 3, 1), None], ids=["command", "before"])
def test_an_index_and_a_term_name_one_entry_and_one_log_before_it(other: LogEntry | None) -> None:
    """Log matching (§5.3) is checked for uncommitted entries too."""
    cluster = FakeCluster([1, 2], [0, 2], [1])
    a, b, _ = cluster.nodes
    cluster.checks.check_append(a)
    if other is not None:
        b.log._entries[1:] = [LogEntry(b"\x002", 2, 1), other._replace(term=2)]
    assert_violation("another entry 3 of term 2", lambda: cluster.checks.check_append(b))


def test_terms_never_go_back_in_a_log_nor_beyond_the_nodes_own() -> None:
    """Terms in a log never decrease or exceed the node's current term (Fig. 2)."""
    cluster = FakeCluster([2, 1], [1], [2])
    a, _, c = cluster.nodes
    a.raft.term = 2
    assert_violation("term 1 after one of term 2", lambda: cluster.checks.check_append(a))
    c.raft.term = 1
    assert_violation("in term 1, has entry 2 of term 2", lambda: cluster.checks.check_append(c))


def test_a_log_is_read_again_where_it_was_cut() -> None:
    """Entries that replace a truncated suffix are checked too."""
    cluster = FakeCluster([1, 1, 1], [1, 1, 1], [1])
    a, b, _ = cluster.nodes
    cluster.checks.check_append(a)
    cluster.checks.check_append(b)
    b.log._cut_from(3)
    b.log._add(LogEntry(b"\x00other", 3, 1))
    assert_violation("another entry 3 of term 1", lambda: cluster.checks.check_append(b))


def test_another_entry_applied_at_an_index_is_found() -> None:
    """All nodes must apply the same entry at an index (state machine safety, §5.4.3)."""
    cluster = FakeCluster([1], [1], [1])
    a, b, _ = cluster.nodes
    cluster.commit(2)
    cluster.checks.check_apply(a, a.entry(2))
    other = LogEntry(b"\x00other", 2, 1)
    assert_violation("b applied another entry 2", lambda: cluster.checks.check_apply(b, other))


def test_applying_an_uncommitted_entry_is_found() -> None:
    """A follower that applies an uncommitted entry is detected."""
    cluster = FakeCluster([1], [1], [1, 1])
    c = cluster.nodes[2]
    assert_violation(
        "commits 3 of term 1 for 3 voters", lambda: cluster.checks.check_apply(c, c.entry(3))
    )


def test_durable_state_lost_in_a_restart_is_found() -> None:
    """A restart must keep the term, the vote and committed entries, but may drop other entries."""
    cluster = FakeCluster([1, 1, 1], [1, 1, 1], [1])
    cluster.commit(3)
    a, b, _ = cluster.nodes
    for node in (a, b):
        cluster.checks.check_append(node)
    assert_violation(
        "was in term 2 and starts in term 1", lambda: cluster.checks.check_restart(b, 2, 4, 1)
    )
    b.log._cut_from(4)
    cluster.checks.check_restart(b, 1, 4, 1)
    b.log._cut_from(3)
    assert_violation(
        "without the committed entry 3", lambda: cluster.checks.check_restart(b, 1, 4, 1)
    )
    cluster.checks.check_send(a, "b", {"type": "response_vote", "term": 1})
    assert_violation("a vote for nobody", lambda: cluster.checks.check_restart(a, 1, 4, 1))


@pytest.mark.parametrize(("wall_ms", "elapsed_ms"), [(102_000, 0), (100_000, 101_000)])
def test_a_clock_ahead_of_real_time_is_found(wall_ms: int, elapsed_ms: int) -> None:
    """One wrong clock out of three does not justify a timestamp in the future."""
    cluster = FakeCluster([1], [1], [1])
    b = cluster.nodes[1]
    b.skew_ms = 3_600_000
    assert_violation(
        "ahead|elapsed", lambda: cluster.checks.check_clocks(b, EPOCH_MS + wall_ms, elapsed_ms)
    )


def test_majority_of_wrong_clocks_is_tolerated() -> None:
    """Once a majority of clocks is wrong, the wall time may be ahead, but elapsed time may not."""
    cluster = FakeCluster([1], [1], [1])
    for node in (*cluster.nodes[1:], cluster.nodes[0]):
        node.skew_ms = 3_600_000
        cluster.checks.check_clocks(node, EPOCH_MS, 0)
    cluster.checks.check_clocks(cluster.nodes[0], EPOCH_MS + 3_700_000, 0)
    assert_violation(
        "elapsed", lambda: cluster.checks.check_clocks(cluster.nodes[0], EPOCH_MS, 101_000)
    )


# --- groups ---

BEFORE = GroupColumns(
    "g", 5, (10, 0), {0: PartitionColumns(4, "ann", 70, 1), 1: PartitionColumns(5, "bob", 80, 0)}
)


def entry_of(*wanted: tuple[str, list[Any]]) -> LogEntry:
    payloads = [operations.pack(0, 0, name, args) for name, args in wanted]
    return LogEntry(b"\x00" + operations.seal(payloads, 0, 0), 2, 1)


def checkpoint_of(member: str, token: int, floor: int) -> LogEntry:
    """Build a checkpoint entry for partition 0."""
    item = [0, token, floor, [], False, 1, []]
    return entry_of(("group.checkpoint", ["g", member, [item], []]))


def check_cursors(after: GroupColumns | None, *entries: LogEntry) -> None:
    cursors = CursorChecker()
    cursors.check(step_of([]), {1: BEFORE})
    cursors.check(step_of(entries), {} if after is None else {1: after})


def changed(group: GroupColumns = BEFORE, **changes: Any) -> GroupColumns:
    """Return the group with partition 0 changed."""
    return group._replace(
        partitions={**group.partitions, 0: group.partitions[0]._replace(**changes)}
    )


SEEK = entry_of(("group.seek", ["g", "earliest"]))
KEEPALIVE = entry_of(("group.keepalive", ["ann"]))


@pytest.mark.parametrize(
    ("after", "entry"),
    [
        (BEFORE, KEEPALIVE),
        (changed(floor=75, completions=0), checkpoint_of("ann", 4, 75)),
        (changed(BEFORE._replace(counts=(11, 0)), floor=75), checkpoint_of("ann", 4, 75)),
        (BEFORE, checkpoint_of("cat", 3, 75)),
        (changed(BEFORE._replace(token=6), owner="cat", token=6), KEEPALIVE),
        (changed(owner=None), KEEPALIVE),
        (changed(BEFORE._replace(token=6), floor=0, token=6, completions=0), SEEK),
        (None, entry_of(("group.remove", ["g"]))),
    ],
)
def test_legal_group_changes_pass(after: GroupColumns | None, entry: LogEntry) -> None:
    """Checkpoints by owners, moves with a new token, seeks and removals pass the checks."""
    check_cursors(after, entry)


@pytest.mark.parametrize(
    ("what", "after", "entry"),
    [
        ("cursor of g/0 went from 70 back", changed(floor=69), checkpoint_of("ann", 4, 69)),
        ("which no owner checkpointed", changed(floor=75), checkpoint_of("cat", 3, 75)),
        ("which no owner checkpointed", changed(floor=75), checkpoint_of("cat", 4, 75)),
        ("which no owner checkpointed", changed(floor=76), checkpoint_of("ann", 4, 75)),
        ("other completions", changed(completions=2), checkpoint_of("cat", 3, 75)),
        ("all checkpoints were fenced", BEFORE._replace(counts=(11, 0)), KEEPALIVE),
        ("token of g/0 went from 4 back", changed(token=3), KEEPALIVE),
        ("under the token of ann", changed(owner="cat"), KEEPALIVE),
        ("issued a token twice", changed(token=5), KEEPALIVE),
        ("issued a token twice", changed(token=6), KEEPALIVE),
        ("last token of group g went", GroupColumns("g", 4, (10, 0), {}), KEEPALIVE),
        ("other partitions", BEFORE._replace(partitions={}), KEEPALIVE),
        ("without a request", None, KEEPALIVE),
    ],
)
def test_illegal_group_changes_are_found(
    what: str, after: GroupColumns | None, entry: LogEntry
) -> None:
    """Violations are detected in the tables, regardless of the responses."""
    assert_violation(what, lambda: check_cursors(after, entry))


def test_a_group_id_is_used_once() -> None:
    """Reusing the id of a removed group is detected."""
    cursors = CursorChecker()
    cursors.check(step_of([]), {1: BEFORE})
    cursors.check(step_of([entry_of(("group.remove", ["g"]))]), {})
    assert_violation("used again", lambda: cursors.check(step_of([]), {1: BEFORE}))


def test_member_removal_removes_only_its_own_groups() -> None:
    """Removing a member may remove its per-node groups, but no others."""
    change = [operations.VERSION, 0, 0, "removed", "c", "", []]
    removal = LogEntry(bytes((operations.MEMBERSHIP,)) + msgpack.packb(change), 9, 1)
    for name, problem in (("hook.h@c", None), ("hook.h@b", "without a request")):
        cursors = CursorChecker()
        cursors.check(step_of([]), {1: BEFORE._replace(name=name)})
        if problem is None:
            cursors.check(step_of([removal]), {})
        else:
            assert_violation(problem, partial(cursors.check, step_of([removal]), {}))


def test_groups_are_read_from_the_tables() -> None:
    """`read_groups` reads the production schema."""
    connection = apsw.Connection(":memory:")
    connection.execute(groups.SCHEMA)
    connection.execute("INSERT INTO consumer_groups VALUES(1, 'g', '>', 2, 0, 5, 10, 0, 0)")
    connection.execute(
        "INSERT INTO group_partitions VALUES(1, 0, 'ann', 4, NULL, 70), (1, 1, 'bob', 5, NULL, 80)"
    )
    connection.execute("INSERT INTO group_completions VALUES(1, 0, 72)")
    assert read_groups(connection) == {1: BEFORE}
