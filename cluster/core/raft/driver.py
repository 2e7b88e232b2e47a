"""One Raft step, in the only safe order. The engine and the simulator both run this code.

A step handles its event, sends the leader's entries, persists (one commit, one fsync), sends
everything else, and applies a bounded amount. Each part runs only if the event gave it work. A
leader applies before it persists: its clients need not wait for a later entry's fsync.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Protocol

from cluster.core.raft.core import Core
from cluster.core.raft.messages import Message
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


class Driver:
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
        for sender, message in arrived:
            core.receive(now, sender, message)
        if now >= self.deadline or core.needs_tick:
            core.tick(now)
            self.snapshots.drive(now)
        core.start_requests(now)
        if core.before_fsync:
            self._send_all(core.before_fsync)
        applies_first = core.is_leader and core.log.dirty and core.commit_index > core.applied_index
        if applies_first:
            self._advance_state(now)
        if core.log.dirty:
            self._persist()
        if core.after_fsync:
            self._send_all(core.after_fsync)
        if not applies_first:
            self._advance_state(now)
        has_work = core.has_work(now)  # it may start the batch delay
        self.deadline = min(core.deadline(), self.apply_at)
        return has_work or (core.commit_index > core.applied_index and self.apply_at == inf)

    def _send_all(self, queue: list[tuple[str, Message]]) -> None:
        for peer, message in queue:
            self._send(peer, message)
        queue.clear()

    def _persist(self) -> None:
        began = self._monotonic()
        self.core.log.commit()
        seconds = self._monotonic() - began
        self.core.persisted(seconds)
        self._observe_fsync(seconds)

    def _advance_state(self, now: float) -> None:
        """Apply what is due, and serve the reads and listeners that waited for it."""
        core = self.core
        self.apply_at = inf
        if not self._continue_entry() and core.commit_index > core.applied_index:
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
