"""Raft's invariants, checked continuously with access to every node's disk.

Clients notice a broken rule only after further unlucky faults, while these checks notice it at
once. Each cites its rule (Raft, Fig. 2 and Fig. 3) and raises Violation. Both levels use the same
checks: the core level with its own disks, the node level through `node/observer.py`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from cluster.core.raft.core import Core
from cluster.core.raft.log import LogEntry
from cluster.core.raft.messages import Message
from simulation.members import MEMBERSHIP_KIND, MemberHistory
from simulation.true_time import TrueTime
from simulation.violation import Violation

CLOCK_TOLERANCE_MS = 1_000


class Disk(Protocol):
    """The durable Raft log of one data directory."""

    @property
    def term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry is in the log, or compacted into the state."""


class ObservedNode(Protocol):
    """One node of either level."""

    @property
    def name(self) -> str: ...
    @property
    def uid(self) -> str: ...
    @property
    def core(self) -> Core | None: ...
    @property
    def skew_ms(self) -> int:
        """How far its wall clock is ahead of the true time."""


class Invariants:
    """Checks every message that is sent, and every entry that is applied or truncated."""

    def __init__(
        self,
        disks: Mapping[str, Disk],
        founders: Mapping[str, str],
        now: Callable[[], float],
        epoch_ms: int,
        note: Callable[[str, str], None] = lambda who, what: None,
        true_time: TrueTime | None = None,
    ) -> None:
        """`disks` are by the uid of their directory, and `founders` has the uid of each initial
        member. `now` is in seconds since `epoch_ms`."""
        self._history = MemberHistory(founders)
        self._checked_members: dict[str, object] = {}  # node -> its last checked configuration
        self._last_led: dict[str, int] = {}  # node -> the newest term in which it sent entries
        self._disks = disks
        self._now = now
        self._epoch_ms = epoch_ms
        self._record = note
        self._true_time = true_time or TrueTime()
        self._votes: dict[tuple[int, str], str] = {}  # (term, uid) -> candidate
        self._written: dict[tuple[int, int], tuple[bytes, int]] = {}
        """(index, term) -> command, and the term of the entry before it."""
        self._ends: dict[str, tuple[object, LogEntry]] = {}  # node -> its log, how far it was read
        self.applied: dict[int, tuple[int, bytes]] = {}  # index -> (term, command)
        self._committed: dict[int, int] = {}  # index -> term, once a leader has announced it
        self._committed_in: dict[int, int] = {}  # index -> the term of that leader
        self.committed_index = 1
        self.leaders: dict[int, str] = {}
        self._ahead: dict[str, None] = {}  # nodes whose clocks were ever ahead
        self._are_wrong_clocks_outvoted = True

    # --- messages ---

    def check_send(self, node: ObservedNode, to: str, message: Message) -> None:
        """Check that what a message claims is already on the sender's disk."""
        self._track_clock(node)
        kind = message["type"]
        if kind == "append_entries":
            self._last_led[node.name] = message["term"]
            if message["commit_index"] > self.committed_index:
                self.check_commit_advance(node)
        elif kind == "append_reply" and message["match"] is not None:
            self._check_acknowledgement(node, message["term"], message["match"])
        elif kind == "snapshot_reply" and message["installed"] is not None:
            self._check_acknowledgement(node, message["term"], message["installed"])
        elif kind == "response_vote":
            self._check_vote(node, message["term"], to)
        elif kind == "request_vote":
            self._check_vote(node, message["term"], node.name)

    def _check_acknowledgement(self, node: ObservedNode, term: int, index: int) -> None:
        """Check for stable storage before the response (Fig. 2).

        One tick may acknowledge entries to a leader and truncate them for the next, as if the disk
        had held them briefly.
        """
        core = node.core
        last = self._disks[node.uid].last_index
        if last < index and core is not None and core.term == term:
            raise Violation(f"{node.name} acknowledges {index}, its disk ends at {last}")

    def _check_vote(self, node: ObservedNode, term: int, candidate: str) -> None:
        """One vote per term, kept over a restart (Fig. 2, RequestVote)."""
        voted = self._votes.setdefault((term, node.uid), candidate)
        if voted != candidate:
            raise Violation(f"{node.name} votes for {voted} and {candidate} in term {term}")
        if self._disks[node.uid].term < term:
            raise Violation(f"{node.name} votes in term {term}, which is not on its disk")

    def forget_votes(self, uid: str, term: int) -> None:
        """Allow for a directory that was replaced by a copy from `term`."""
        for key in [key for key in self._votes if key[1] == uid and key[0] >= term]:
            del self._votes[key]

    def check_before_append(self, node: ObservedNode, entry: LogEntry) -> None:
        """Check a leader's new commits while the voters are still those that had to store them."""
        core = node.core
        if core is None or not core.is_leader or core.commit_index <= self.committed_index:
            return
        if entry.command.startswith(MEMBERSHIP_KIND):
            self.check_commit_advance(node)

    def check_commit_advance(self, node: ObservedNode) -> None:
        """A leader commits by counting copies only of its own term's entries (§5.4.2)."""
        core = _running_core(node)
        newest = core.log.get(core.commit_index)
        if newest is not None and newest.term != core.term:
            raise Violation(
                f"{node.name} commits {newest.index} of term {newest.term} in term {core.term}"
            )
        for index in range(self.committed_index + 1, core.commit_index + 1):
            self._check_commit(node, index)

    def _check_commit(self, node: ObservedNode, index: int) -> None:
        """Check that an index that a leader commits is on the disks of a majority (§5.3)."""
        core = _running_core(node)
        entry = core.log.get(index)
        term, command = self.applied[index] if entry is None else (entry.term, entry.command)
        if self._committed.setdefault(index, term) != term:
            raise Violation(
                f"{node.name} commits {index} of term {term}, it was of {self._committed[index]}"
            )
        self._history.record_commit(index, command)
        voters = self._history.voters(core.log, index)
        holders = [name for name, uid in voters.items() if self._holds(uid, index, term)]
        if 2 * len(holders) <= len(voters):
            raise Violation(
                f"{node.name} commits {index} of term {term} for {len(voters)} voters, "
                f"it is on the disks of {holders}"
            )
        self._committed_in.setdefault(index, core.term)
        self.committed_index = max(self.committed_index, index)

    def _holds(self, uid: str, index: int, term: int) -> bool:
        disk = self._disks.get(uid)
        return disk is not None and disk.holds(index, term)

    # --- steps ---

    def check_leader(self, node: ObservedNode) -> None:
        """One leader per term (§5.2), and it has what was committed in earlier terms (§5.4)."""
        core = _running_core(node)
        known = self.leaders.get(core.term)
        if known == node.name:
            return
        if known is not None:
            raise Violation(f"{known} and {node.name} both lead term {core.term}")
        self.leaders[core.term] = node.name
        self._record(node.name, f"leads term {core.term}")
        for index in range(core.log.first.index, self.committed_index + 1):
            entry = core.log.get(index)
            missing = entry is None or entry.term != self._committed.get(index)
            if missing and self._committed_in.get(index, core.term) < core.term:
                raise Violation(f"{node.name} leads term {core.term} without entry {index}")
        self._check_election(node)

    def _check_election(self, node: ObservedNode) -> None:
        """Check that a majority of the voters in a new leader's log has voted for it (§5.2)."""
        core = _running_core(node)
        voters = self._history.voters(core.log, committed_index=0)
        votes = [
            name
            for name, uid in voters.items()
            if uid == node.uid or self._votes.get((core.term, uid)) == node.name
        ]
        if 2 * len(votes) <= len(voters):
            raise Violation(f"{node.name} is elected by {votes} of the voters {list(voters)}")

    def check_transfer(self, source: str, term: int, target: str | None) -> None:
        """Check a transfer that reports success: its target has led a later term (thesis §3.10)."""
        successors = [name for name, led in self._last_led.items() if led > term and name != source]
        if not successors or target not in (None, *successors):
            raise Violation(f"{source} reports a transfer, but its target has not led")

    def _check_members(self, node: ObservedNode) -> None:
        """Check that a node uses the newest configuration in its log (thesis §4.1)."""
        core = _running_core(node)
        self._checked_members[node.name] = core.members
        members = self._history.members(core.log, committed_index=0)
        expected = {name: seat.role for name, seat in members.items()}
        found = {member.name: member.role for member in core.members.members}
        if found and found != expected:  # a damaged state may name none
            raise Violation(f"{node.name} uses the members {found}, its log has {expected}")

    def check_append(self, node: ObservedNode) -> None:
        """Check log matching (§5.3) for a node's new entries: an index and a term identify an entry
        and its predecessor, and so the whole log up to there."""
        core = _running_core(node)
        log, last = core.log, core.log.last
        known, end = self._ends.get(node.name, (None, last))
        if known is log and end is last:
            return
        if self._disks[node.uid].term < last.term:
            return  # a sole voter that crashes now wins this term again, with another entry
        is_longer = known is log and log.get(end.index) is end
        may_change_members = not is_longer
        start = end if is_longer else log.first
        before = start.term
        for entry in log.slice(start.index + 1, last.index - start.index, 1 << 62):
            written = (entry.command, before)
            if self._written.setdefault((entry.index, entry.term), written) != written:
                raise Violation(
                    f"{node.name} has another entry {entry.index} of term {entry.term}, "
                    "or another one before it"
                )
            if not before <= entry.term <= core.term:
                raise Violation(
                    f"{node.name}, in term {core.term}, has entry {entry.index} of term "
                    f"{entry.term} after one of term {before}"
                )
            before = entry.term
            may_change_members |= entry.command.startswith(MEMBERSHIP_KIND)
        self._ends[node.name] = (log, last)
        if may_change_members or self._checked_members[node.name] is not core.members:
            self._check_members(node)

    def check_truncation(self, node: ObservedNode, removed: Sequence[LogEntry]) -> None:
        """Check that no truncated entry is committed (§5.4).

        A node that has not reached the term of the commit was not counted for it, and a deposed
        leader may still overwrite its copy.
        """
        for entry in removed:
            is_committed = self._committed.get(entry.index) == entry.term
            if is_committed and self._disks[node.uid].term >= self._committed_in.get(
                entry.index, 0
            ):
                raise Violation(f"{node.name} drops the committed entry {entry.index}")

    def check_apply(self, node: ObservedNode, entry: LogEntry) -> None:
        """Only what is committed is applied, and it is the same everywhere (§5.4.3)."""
        applied = (entry.term, entry.command)
        if self.applied.setdefault(entry.index, applied) != applied:
            raise Violation(f"{node.name} applied another entry {entry.index} (term {entry.term})")
        if entry.index > self.committed_index:
            if _running_core(node).is_leader:
                self.check_commit_advance(node)
            else:  # it led when it committed this, and lost its quorum in the same tick
                self._check_commit(node, entry.index)

    def check_restart(self, node: ObservedNode, term: int, index: int, index_term: int) -> None:
        """Check that a restarted node remembers its vote and its committed entries (Fig. 2).

        Its log was in `term`, and ended with entry `index` of `index_term`.
        """
        log = _running_core(node).log
        if log.term < term:
            raise Violation(f"{node.name} was in term {term} and starts in term {log.term}")
        voted = self._votes.get((log.term, node.uid))
        if voted is not None and log.voted_for != voted:
            raise Violation(
                f"{node.name} voted for {voted} in term {log.term} and starts with a vote for "
                f"{log.voted_for or 'nobody'}"
            )
        while index > log.first.index and self._committed.get(index) != index_term:
            written = self._written.get((index, index_term))
            if written is None:
                return  # a snapshot ended there: the log began with it
            index, index_term = index - 1, written[1]
        entry = log.get(index)
        if index > log.first.index and (entry is None or entry.term != index_term):
            raise Violation(f"{node.name} starts without the committed entry {index}")

    def check_clocks(self, node: ObservedNode, wall_ms: int, elapsed_ms: int) -> None:
        """Check that the clocks in the replicated state are not ahead of the true time.

        A leader derives the cluster's wall clock from the clocks of a majority, so correct clocks
        can outvote a wrong one. Once too many voters have had a clock that was ahead, the wall
        clock is no longer checked. The elapsed clock, which measures durations, is always checked.
        """
        self._track_clock(node)
        passed_ms = int(self._now() * 1000)
        ahead_ms = wall_ms - self._epoch_ms - passed_ms - self._true_time.slept_ms
        if self._are_wrong_clocks_outvoted and ahead_ms > CLOCK_TOLERANCE_MS:
            raise Violation(f"the cluster's wall clock is {ahead_ms} ahead")
        if elapsed_ms > passed_ms + 1:
            raise Violation(f"{elapsed_ms} ms elapsed in {passed_ms}")

    def _track_clock(self, node: ObservedNode) -> None:
        """Record whether the node's clock is ahead, and whether such clocks are still outvoted.

        A clock stays on record after it is corrected, because peers remember its earlier readings.
        """
        if node.skew_ms > 0:
            self._ahead[node.name] = None
        core = node.core
        if self._ahead and core is not None and core.is_leader:
            voters = core.members.voters  # `_check_members` verifies these against the log
            ahead = sum(voter in self._ahead for voter in voters)
            # a leader takes the lower median of the clocks of at least a majority
            self._are_wrong_clocks_outvoted &= ahead <= (len(voters) // 2 + 1) // 2


def _running_core(node: ObservedNode) -> Core:
    core = node.core
    assert core is not None, "only live nodes take steps"
    return core
