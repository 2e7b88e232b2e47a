"""Bugs planted into the Raft core. Each removes one rule of cluster/core/raft/README.md."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

from cluster.core.raft import member_changes
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.proposals import Proposals
from simulation.core.disk import SimulatedLog
from simulation.core.process import Process
from simulation.core.world import World


class ReadsWithoutRounds(Core):
    """The leader serves reads without confirming its leadership."""

    def _confirm_reads(self) -> None:
        self._rounds.confirm(self._rounds.number)


class AnyTermsAnswer(Core):
    """An acknowledgement counts regardless of its term (defect G)."""

    def _receive_append_reply(self, now: float, sender: str, message: Message) -> None:
        super()._receive_append_reply(now, sender, {**message, "term": self.term})


class NoTrimming(Core):
    """A message truncates the log from its first entry on, as in stock PySyncObj (defect A)."""

    def _append(self, sender: str, message: Message) -> None:
        previous = message["prevLogIdx"]
        if previous >= self.commit_index and self.log.get(previous + 1) is not None:
            mine = self.log.get(previous)
            if mine is not None and mine.term == message["prevLogTerm"]:
                self._truncate(previous + 1)
        super()._append(sender, message)


class OwnCopyAtOnce(Core):
    """The leader counts its own copy before its fsync, as in stock PySyncObj."""

    def start_requests(self, now: float) -> None:
        super().start_requests(now)
        index = min(self._replicated_index, self.log.last.index)
        if self.is_leader and index >= self._term_started_at:
            self.commit_index = max(self.commit_index, index)


class OverlappingChanges(Core):
    """Membership changes do not wait for each other (defect D)."""

    def change_members(self, *arguments: Any) -> None:
        with (
            patch.object(member_changes, "_is_change_pending", lambda _: not self.ready_to_lead),
            patch.object(member_changes, "_find_promotion_refusal", lambda *_: None),
        ):
            super().change_members(*arguments)


class AnybodysVote(Core):
    """Votes are counted without checking the voter, so a repeated vote counts again."""

    def _receive_pre_vote_reply(self, now: float, sender: str, message: Message) -> None:
        super()._receive_pre_vote_reply(now, sender, {**message, "granted": True})

    def _receive_request_vote(self, now: float, sender: str, message: Message) -> None:
        self.log.voted_for = None  # type: ignore[misc]
        self._election._SyncObj__votedForNodeId = None
        super()._receive_request_vote(now, sender, message)


class _ForgetfulLog(SimulatedLog):
    """The vote is kept in memory only."""

    def set_term(self, term: int, voted_for: str | None) -> None:
        super().set_term(term, voted_for)
        self._change_disk(lambda platter: setattr(platter, "voted_for", None))


class ForgottenVotes(World):
    """A restarted node votes again in the same term."""

    def make_log(self, process: Process) -> SimulatedLog:
        return _ForgetfulLog(process.durable_log, process.on_commit)


class CommitsUnverified(Core):
    """A follower adopts a commit index beyond the entries that the message verified (defect E)."""

    def _append(self, sender: str, message: Message) -> None:
        super()._append(sender, message)
        last = self.log.last.index
        self.commit_index = max(self.commit_index, min(message["commit_index"], last))

    def _receive_append_entries(self, now: float, sender: str, message: Message) -> None:
        leader_commit = message["commit_index"]
        if "prevLogIdx" not in message:
            message = {**message, "commit_index": min(leader_commit, self.log.last.index)}
        super()._receive_append_entries(now, sender, message)
        if message["term"] == self.term:
            self.commit_index = max(self.commit_index, min(leader_commit, self.log.last.index))

    def _heartbeat_message(self, progress: Any) -> Message:
        return {**super()._heartbeat_message(progress), "commit_index": self.commit_index}


class AnswersBeforeSync(Core):
    """Votes and acknowledgements are sent before their fsync."""

    def send(self, to: str, message: Message) -> None:
        self.before_fsync.append((to, message))


class AcknowledgesBeforeSync(Core):
    """Only the acknowledgement of entries that continue the log is sent before their fsync."""

    def _append(self, sender: str, message: Message) -> None:
        continues = message["prevLogIdx"] == self.log.last.index and not self.log.dirty
        super()._append(sender, message)
        if continues:
            self.before_fsync.append(self.after_fsync.pop())


class CommitsOldTerms(Core):
    """A leader counts copies of older terms' entries (Fig. 8 of the paper)."""

    def _advance_commit(self) -> None:
        index = min(self._replicated_index, self.log.persisted_index)
        self.commit_index = max(self.commit_index, index)


class ServesBeforeItsTerm(Core):
    """A new leader reads and changes members before an entry of its own term is committed."""

    def _on_elected(self, now: float) -> None:
        super()._on_elected(now)
        self._first_index, self._term_started_at = self._term_started_at, 0

    def _advance_commit(self) -> None:
        if min(self._replicated_index, self.log.persisted_index) >= self._first_index:
            super()._advance_commit()


class ReadsBeforeApplied(Core):
    """A confirmed read does not wait until its index is applied."""

    def _read_confirmed(self, done: Any, index: int | None) -> None:
        super()._read_confirmed(done, None if index is None else 0)


class IdsStartAnew(Core):
    """A restarted process reuses the request ids of its predecessor."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._read_request_id = 0
        self.proposals = Proposals()


class ACopyVotes(Core):
    """A node that starts from a copy of its directory votes like any other."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**{**arguments, "is_copy": False})


class ACopyTrustsAnyLeader(Core):
    """A copy responds to a leader that no majority without it has confirmed."""

    def _reply_as_copy(self, copy: Any, leader: str, reply: Message) -> None:
        copy.is_trusted = True
        super()._reply_as_copy(copy, leader, reply)


class CopiesNeverVote(Core):
    """There are no unanimous elections, so a cluster on new disks has no leader."""

    def _receive_request_vote(self, now: float, sender: str, message: Message) -> None:
        super()._receive_request_vote(now, sender, {**message, "unanimous": False})


class NeverAppliesItsLastEntry(RaftDriver):
    """A follower waits for a second entry to complete its batch."""

    def _may_batch(self, now: float) -> bool:
        core, self._applied_at = self.core, now
        return core.commit_index == core.applied_index + 1 and not core.has_waiters()


class BatchesWithoutTimer(RaftDriver):
    """A follower leaves its batch until the next message, which may never come."""

    def step(self, *arguments: Any) -> bool:
        has_work = super().step(*arguments)
        self.deadline = self.core.deadline()
        return has_work


class AcknowledgesDuringCommit(RaftDriver):
    """Acknowledgements do not wait for a commit in a thread."""

    def _send_independent(self, queue: list[tuple[str, Message]]) -> None:
        if not self.core.log.term_dirty:
            self._send_all(queue)


class VotesDuringCommit(RaftDriver):
    """Votes do not wait for a commit in a thread."""

    def _send_independent(self, queue: list[tuple[str, Message]]) -> None:
        self._send_all([each for each in queue if each[1]["type"] == "response_vote"])
        super()._send_independent(queue)


class AcknowledgesWithEarlierCommit(RaftDriver):
    """A commit also releases the replies to entries that arrived while it was written."""

    def _finish_commit(self, *arguments: Any) -> None:
        super()._finish_commit(*arguments)
        if self._background is None:
            self._send_all(self.core.after_fsync)


class _OwnClock(ClusterClock):
    def _median(self, now: float, voters: Sequence[str], clock: object) -> float | None:
        return self.wall_ms()


class BelievesItsClock(World):
    """A leader stamps entries with its own clock alone."""

    def make_clock(self, process: Process) -> ClusterClock:
        return _OwnClock(process.name, process.wall_ms)


class AnybodyOfThatName(World):
    """A node is identified by name only, so a wiped node still votes and acknowledges."""

    def rejects_peer(self, process: Process, other: Process) -> bool:
        return False

    def disconnect_impostors(self, process: Process, members: Membership) -> None:
        """Keep all connections open."""


CORES: list[type[Core]] = [
    ReadsWithoutRounds,
    AnyTermsAnswer,
    NoTrimming,
    OwnCopyAtOnce,
    OverlappingChanges,
    AnybodysVote,
    CommitsUnverified,
    AnswersBeforeSync,
    AcknowledgesBeforeSync,
    CommitsOldTerms,
    ServesBeforeItsTerm,
    ReadsBeforeApplied,
    IdsStartAnew,
    ACopyVotes,
    ACopyTrustsAnyLeader,
    CopiesNeverVote,
]
DRIVERS: list[type[RaftDriver]] = [
    NeverAppliesItsLastEntry,
    BatchesWithoutTimer,
    AcknowledgesDuringCommit,
    VotesDuringCommit,
    AcknowledgesWithEarlierCommit,
]
WORLDS: list[type[World]] = [ForgottenVotes, BelievesItsClock, AnybodyOfThatName]
