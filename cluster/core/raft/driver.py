"""One Raft tick, in the only safe order. The engine and the simulator both run this code.

Receive, tick, send the leader's entries, persist (one commit, one fsync), send everything else,
apply a bounded amount, respond. A leader applies and responds before it persists: what it applies
was persisted in an earlier tick, so its clients need not wait for a later entry's fsync.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from cluster.core.raft.core import Core
from cluster.core.raft.snapshot import Snapshots, SnapshotStore
from cluster.core.raft.stock import Message

APPLY_ENTRIES_MAX = 64
APPLY_BYTES_MAX = 128 << 10
APPLY_S_MAX = 0.005
"""Limits on what one tick applies, so that it ends well within a heartbeat."""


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
        on_responses: Callable[[], None] = lambda: None,
        continue_entry: Callable[[], bool] = lambda: False,
    ) -> None:
        """`on_responses` is called after responses were produced and before the fsync that
        follows. `continue_entry` does a part of the work that applied entries have left, and
        returns whether there was any. The next entry waits for that work."""
        self.core = core
        self._on_responses = on_responses
        self._continue_entry = continue_entry
        self._observe_fsync = observe_fsync
        self._observe_apply = observe_apply
        self.snapshots = Snapshots(core, state, self._reply_later)
        self._state = state
        self._send = send
        self._monotonic = monotonic
        self._replies: list[tuple[str, Message]] = []
        self._follow_state()

    def receive_without_tick(self, now: float, sender: str, message: Message) -> bool:
        """Handle a message that changes nothing; return False if it needs a step. Hot path."""
        if not self.core.receive_without_tick(now, sender, message):
            return False
        for peer, reply in self.core.take_messages():
            self._send(peer, reply)
        return True

    def step(
        self, now: float, arrived: Iterable[tuple[str, Message]], stalled: float = 0.0
    ) -> bool:
        """Run one tick. Return True if there is more work that needs no waiting."""
        core = self.core
        core.compensate_stall(now, stalled)
        for sender, message in arrived:
            if not self.snapshots.receive(now, sender, message):
                core.receive(now, sender, message)
            elif message["type"] == "snapshot_chunk":  # a snapshot may have been installed
                self._follow_state()
        core.tick(now)
        self.snapshots.drive(now)
        for peer, message in core.take_before_fsync():
            self._send(peer, message)
        responds_first = core.is_leader and core.log.dirty
        if responds_first:
            self._apply()
            core.serve_reads()
            self._on_responses()
        self._persist()
        for peer, message in core.take_messages():
            self._send(peer, message)
        replies, self._replies = self._replies, []
        for peer, message in replies:
            self._send(peer, message)
        if not responds_first:
            self._apply()
            core.serve_reads()
        return core.has_work()

    def _persist(self) -> None:
        log = self.core.log
        if log.dirty:
            began = self._monotonic()
            log.commit()
            seconds = self._monotonic() - began
            self.core.persisted(seconds)
            self._observe_fsync(seconds)

    def _apply(self) -> None:
        if self._continue_entry():
            return
        entries = self.core.take_committed(APPLY_ENTRIES_MAX, APPLY_BYTES_MAX)
        if entries:
            began = now = self._monotonic()
            for entry in entries:
                results = self._state.apply(entry.index, entry.term, entry.command)
                self.core.applied(entry, results)
                before, now = now, self._monotonic()
                self._observe_apply(now - before)
                if now > began + APPLY_S_MAX:
                    break
            self._follow_state()

    def _follow_state(self) -> None:
        self.core.follow_state(*self._state.stamps())

    def _reply_later(self, peer: str, message: Message) -> None:
        # Snapshot replies describe the log, so they are sent after the fsync.
        self._replies.append((peer, message))
