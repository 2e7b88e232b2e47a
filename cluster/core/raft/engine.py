"""The trio task that runs `Driver.step` when messages, requests or timers require it.

Peer messages are processed immediately, in the task that received them. So are a lone request and
the last expected request of a batch, because waiting for another turn of the event loop would
double the cost of each hop of a write. Other requests, timers and leftover work wait for the
engine's own task, and proposals that wait for a batch (batch_delay.py) do not even wake it.

Nothing here may block or take longer than a heartbeat. Other code in the same trio thread submits
messages, proposals and reads synchronously and gets callbacks, so no request needs its own task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import trio

from cluster.core.raft.core import Core
from cluster.core.raft.driver import Driver
from cluster.core.raft.log import ForgottenEntries
from cluster.core.raft.proposals import Done
from cluster.core.raft.snapshot import Snapshots
from cluster.core.raft.stock import Message

MARK_EVERY_S = 0.5
SOON_S = 0.01
"""A timer that would fire this soon with nothing to do is rescheduled."""
PAUSE_S = 0.25
"""A step that begins this late means that the process was paused."""


class Engine:
    """Runs the driver.

    `after_step(applied)` is called once per tick, after the responses. `mark(term, index)` records
    how much of the log is on disk.
    """

    def __init__(
        self,
        driver: Driver,
        *,
        after_step: Callable[[bool], None],
        mark: Callable[[int, int], None],
        observe_tick: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        self.core: Core = driver.core
        self._driver = driver
        self._observe_tick = observe_tick
        self._after_step = after_step
        self._mark = mark
        self._inbox: list[tuple[str, Message]] = []
        self._due = False  # there is new input, or work left from the last step
        self._wake = trio.Event()
        self._sleep = trio.CancelScope()
        self._next_at = 0.0  # the deadline for the next step; any later is a stall
        self._busy_s = 0.0  # the duration of the last step
        self._stepped_at = 0.0  # when the last step ended
        self._backlog_until = 0.0  # requests that are read before then may be from before a pause
        self._marked_at = trio.current_time()
        self._is_running = False
        self._has_ended = False
        self._failure: Exception | None = None
        self.stalled_s = 0.0  # the longest time for which the loop could not receive

    @property
    def was_paused(self) -> bool:
        """Whether the process has just resumed, so that its sockets may hold old requests."""
        now = trio.current_time()
        return self._is_running and (now - self._next_at > PAUSE_S or now < self._backlog_until)

    @property
    def snapshots(self) -> Snapshots:
        return self._driver.snapshots

    def wake(self) -> None:
        """Schedule a tick."""
        if not self._due:
            self._due = True
            self._wake.set()

    def propose(self, payload: bytes, done: Done) -> None:
        """See `Proposals.add`. Hot path."""
        core = self.core
        core.proposals.add(payload, done)
        if not self._due:
            if core.delays_append(trio.current_time()):
                self._next_at = min(self._next_at, core.deadline())
                self._reschedule()
            else:
                self.wake()

    def received(self, sender: str, messages: Sequence[Message]) -> None:
        """Handle a batch of messages from one peer. Hot path."""
        if self._is_running:
            self._guard(self._receive, sender, messages)
        elif not self._has_ended:
            self._inbox += [(sender, message) for message in messages]
            self.wake()

    def tick_if_ready(self, is_alone: bool) -> None:
        """Tick now if no more proposals are expected that could share the entry.

        That is so if the caller says it (`is_alone`), or if the leader has all that it expects.
        """
        if self._is_running and self._due and (is_alone or self.core.has_all_proposals()):
            self._guard(self._tick, trio.current_time())

    def _receive(self, sender: str, messages: Sequence[Message]) -> None:
        now = trio.current_time()
        is_late = now > self._next_at
        for message in messages:
            if (
                is_late
                or self._inbox
                or not self._driver.receive_without_tick(now, sender, message)
            ):
                self._inbox.append((sender, message))
        if self._inbox:
            self._tick(now)
        else:
            self._next_at = min(self._next_at, self.core.deadline())
            self._mark_if_due(now)  # an idle follower gets only heartbeats and never ticks

    def _guard(self, work: Callable[..., None], *arguments: Any) -> None:
        """Run `work` in the caller's task, but raise its exceptions in the engine's task."""
        try:
            work(*arguments)
        except Exception as failure:
            self._failure = failure
            self._end()
            self._wake.set()
            return
        if self._due:
            self._wake.set()
        else:
            self._reschedule()

    def _reschedule(self) -> None:
        """Move the task's timer to the next deadline, unless it is earlier and not imminent.

        Every message postpones a follower's deadline, and a needless wake-up costs less than moving
        the timer each time.
        """
        wakes_at = self._sleep.deadline
        if self._next_at < wakes_at or wakes_at < min(self._next_at, self._stepped_at + SOON_S):
            self._sleep.deadline = self._next_at

    def _end(self) -> None:
        self._is_running = False
        self._has_ended = True

    def link_up(self, name: str) -> None:
        self.core.peer_connected(trio.current_time(), name)
        self.wake()

    def link_down(self, name: str) -> None:
        self.core.peer_disconnected(trio.current_time(), name)
        self.wake()

    async def run(self) -> None:
        """Run until cancelled. An exception from a step (a disk error, a bug) stops the node."""
        self._is_running = True
        self._next_at = max(self.core.deadline(), trio.current_time())
        try:
            while True:
                if self._due:
                    await trio.lowlevel.checkpoint()
                else:
                    self._wake = trio.Event()
                    with trio.CancelScope(deadline=self._next_at) as self._sleep:
                        await self._wake.wait()
                if self._failure is not None:
                    raise self._failure
                now = trio.current_time()
                if self._due or now >= self._next_at:
                    self._tick(now)
        except ForgottenEntries as forgotten:
            # Lets the next start detect the loss without a leader, and not vote.
            self._mark(self.core.term, forgotten.acknowledged)
            raise
        finally:
            self._end()

    def _tick(self, now: float) -> None:
        core = self.core
        # Nothing could be received during the last step, or while the timer was late.
        stalled = self._busy_s + max(now - self._next_at, 0.0)
        self.stalled_s = max(self.stalled_s, stalled)
        if now - self._next_at > PAUSE_S:
            self._backlog_until = now + PAUSE_S
        arrived, self._inbox = self._inbox, []
        before = core.applied_index
        self._due = False
        if self._driver.step(now, arrived, stalled):
            self._due = True
        self._after_step(core.applied_index != before)
        ended = self._stepped_at = trio.current_time()
        self._busy_s = ended - now
        self._next_at = ended if self._due else max(core.deadline(), ended)
        self._observe_tick(self._busy_s)
        self._mark_if_due(now)

    def _mark_if_due(self, now: float) -> None:
        if now - self._marked_at >= MARK_EVERY_S:
            self._marked_at = now
            self._mark(self.core.term, self.core.log.persisted_index)
