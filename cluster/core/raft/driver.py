"""One Raft step, in the only safe order. The engine and the simulator both run this code.

A step handles its event, sends the leader's entries, persists (one commit, one fsync), sends
everything else, and applies a bounded amount. Each part runs only if the event gave it work. A
leader applies before it persists: its clients need not wait for a later entry's fsync.

On a slow disk a thread writes the commit, and steps continue. The messages that depend on it are
held until a later step finishes it (ADR 0087).
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Protocol

from cluster.core.raft.core import Core
from cluster.core.raft.disk_latency import DiskLatency
from cluster.core.raft.log import Commit
from cluster.core.raft.messages import STALL_MAX_S, Message
from cluster.core.raft.snapshot import Snapshots, SnapshotStore

APPLY_ENTRIES_MAX = 64
APPLY_BYTES_MAX = 128 << 10
APPLY_S_MAX = 0.005
"""Limits on what one step applies, so that it ends well within a heartbeat."""
BATCH_S, BATCH_S_MAX = 0.004, 0.006
"""While nothing on a follower waits for its state, it applies at most once in BATCH_S, because
entries in a row share warm caches. If no further message arrives, a timer ends the wait."""
BATCHED_ENTRY_BYTES_MAX = 2048
"""A larger entry is a batch already, and several would delay the next acknowledgement."""


class StateMachine(SnapshotStore, Protocol):
    """The driver's interface to the replicated state."""

    def stamps(self) -> tuple[int, int, int, int]:
        """`(steady_ms, elapsed_ms, offset_ms, entry version)`: see `Core.follow_state`."""

    def apply(self, index: int, term: int, command: bytes) -> Sequence[object]: ...


@dataclass(slots=True)
class BackgroundCommit:
    """A commit for a thread to write, and the messages that wait for it."""

    commit: Commit
    held: list[tuple[str, Message]]
    began_at: float
    hangs_at: float
    has_new_term: bool  # or a new vote
    seconds: float | None = None  # its duration; set this and run a step when it is written


class RaftDriver:
    """Drives one Core. `send(peer, message)` must not block and may drop only whole sessions."""

    def __init__(
        self,
        core: Core,
        state: StateMachine,
        send: Callable[[str, Message], None],
        monotonic: Callable[[], float],
        observe_fsync: Callable[[float], None] = lambda seconds: None,
        observe_apply: Callable[[float], None] = lambda seconds: None,
        on_applied: Callable[[], None] = lambda: None,
        continue_entry: Callable[[], bool] = lambda: False,
        has_waiters: Callable[[], bool] = lambda: False,
    ) -> None:
        """`on_applied` is called after entries or a snapshot have changed the state.
        `continue_entry` does a part of the work that applied entries have left, and returns whether
        there was any. The next entry waits for that work. `has_waiters` returns whether anything
        outside of Raft waits for changes of the state."""
        self.core = core
        self.snapshots = Snapshots(core, state, self._follow_state)
        core.handlers["snapshot_chunk"] = self.snapshots.receive_chunk
        core.handlers["snapshot_reply"] = self.snapshots.receive_reply
        self.deadline = core.deadline()  # of the next step
        self.apply_at = inf  # when a follower applies its batch, if it has one
        self.apply_pauses = 0  # no entry is applied while this is positive
        self.disk = DiskLatency()
        # Passes a commit to a thread. Without it, all commits are inline.
        self.start_commit: Callable[[BackgroundCommit], None] | None = None
        self._background: BackgroundCommit | None = None
        self._on_applied = on_applied
        self._continue_entry = continue_entry
        self._has_waiters = has_waiters
        self._observe_fsync = observe_fsync
        self._observe_apply = observe_apply
        self._state = state
        self._send = send
        self._monotonic = monotonic
        self._applied_at = -inf
        self._reported_index = core.applied_index
        self._follow_state()

    def step(
        self, now: float, arrived: Iterable[tuple[str, Message]], stalled: float = 0.0
    ) -> bool:
        """Handle messages, due timers and queued requests. Hot path.

        Return True if there is more work that needs no waiting.
        """
        core = self.core
        if stalled > core.timing.heartbeat:
            core.compensate_stall(now, stalled)
        if self._background is not None:
            self._finish_commit(now, self._background)
        is_copy = core.copy is not None  # the step that confirms a copy must also persist it
        for sender, message in arrived:
            core.receive(now, sender, message)
        if now >= self.deadline or core.needs_tick:
            core.tick(now)
            self.snapshots.drive(now)
        core.start_requests(now)
        if core.before_fsync:
            self._send_all(core.before_fsync)
        if self.disk.is_slow and core.log.dirty and self._background is None and not is_copy:
            self._begin_commit(now)
        if self._background is None:
            self._persist_and_apply(now)
        else:
            self._send_independent(core.after_fsync)
            self._advance_state(now)
        has_work = core.has_work(now)  # it may start the batch delay
        self.deadline = min(core.deadline(), self.apply_at)
        if self._background is not None:
            self.deadline = min(self.deadline, self._background.hangs_at)
        elif core.after_fsync or core.before_fsync:
            return True
        return has_work or (self.apply_at == inf and self._can_apply())

    def _persist_and_apply(self, now: float) -> None:
        core = self.core
        applies_first = core.is_leader and core.log.dirty and core.commit_index > core.applied_index
        if applies_first:
            self._advance_state(now)
        if core.log.dirty:
            began = self._monotonic()
            core.log.commit()
            self._record_commit(now, self._monotonic() - began)
        if core.after_fsync:
            self._send_all(core.after_fsync)
        if not applies_first:
            self._advance_state(now)

    def _send_all(self, queue: list[tuple[str, Message]]) -> None:
        for peer, message in queue:
            self._send(peer, message)
        queue.clear()

    def _record_commit(self, now: float, seconds: float) -> None:
        self.core.persisted(now, seconds)
        self.disk.record(now, seconds)
        self.core.fsync_s = min(self.disk.current_s, STALL_MAX_S) if self.disk.is_slow else 0.0
        self._observe_fsync(seconds)

    # --- commits in a thread ---

    def _begin_commit(self, now: float) -> None:
        if self.start_commit is None:
            return
        core = self.core
        self._send_independent(core.after_fsync)
        self._background = BackgroundCommit(
            core.log.begin_commit(),
            held=core.after_fsync,
            began_at=now,
            hangs_at=now + self.disk.hang_s,
            has_new_term=core.log.term_dirty,
        )
        core.after_fsync = []
        self.start_commit(self._background)

    def _finish_commit(self, now: float, background: BackgroundCommit) -> None:
        """Release what waited for a commit, if it is written.

        If it hangs, block until it is. A node that can store nothing must fall silent, so that its
        peers elect another leader and its clients move.
        """
        if background.seconds is None and now < background.hangs_at:
            return
        self.core.log.finish_commit()
        self._background = None
        if background.seconds is None:
            background.seconds = self._monotonic() - background.began_at
        self._record_commit(now, background.seconds)
        if background.has_new_term:
            self.core.term_persisted(now, background.seconds)
        self._send_all(background.held)

    def _send_independent(self, queue: list[tuple[str, Message]]) -> None:
        """Send the messages that need no fsync, such as replies to heartbeats. Keep the others."""
        if self.core.log.term_dirty:
            return
        kept = []
        for peer, message in queue:
            if _describes_log(message):
                kept.append((peer, message))
            else:
                self._send(peer, message)
        queue[:] = kept

    # --- the state ---

    def _can_apply(self) -> bool:
        core = self.core
        return (
            core.commit_index > core.applied_index
            and core.log.persisted_index > core.applied_index
            and not self.apply_pauses
        )

    def _advance_state(self, now: float) -> None:
        """Apply what is due, and serve the reads and listeners that waited for it."""
        core = self.core
        self.apply_at = inf
        if not self._continue_entry() and self._can_apply():
            core.is_idle = not (core.is_leader or core.has_waiters() or self._has_waiters())
            if not (core.is_idle and self._may_batch(now)):
                self._apply(now)
            else:
                self.apply_at = self._applied_at + BATCH_S_MAX
        if core.confirmed_reads:
            core.serve_reads()
        if core.applied_index != self._reported_index:
            self._reported_index = core.applied_index
            self._on_applied()

    def _may_batch(self, now: float) -> bool:
        """Return whether an idle follower may leave committed entries for a later step."""
        core = self.core
        return (
            now < self._applied_at + BATCH_S
            and core.commit_index < core.log.last.index  # so more commits will follow
            and core.commit_index - core.applied_index < APPLY_ENTRIES_MAX
            and len(core.log.last.command) <= BATCHED_ENTRY_BYTES_MAX
        )

    def _apply(self, now: float) -> None:
        self._applied_at = now
        began = ended = self._monotonic()
        for entry in self.core.take_committed(APPLY_ENTRIES_MAX, APPLY_BYTES_MAX):
            self.core.applied(entry, self._state.apply(entry.index, entry.term, entry.command))
            before, ended = ended, self._monotonic()
            self._observe_apply(ended - before)
            if ended > began + APPLY_S_MAX:
                break
        self._follow_state()

    def _follow_state(self) -> None:
        self.core.follow_state(*self._state.stamps())


def _describes_log(message: Message) -> bool:
    """Return whether a message tells the leader which entries this node has."""
    kind: str = message["type"]
    if kind == "append_reply":
        return message["match"] is not None or message["reset_to"] is not None
    return kind == "snapshot_reply"
