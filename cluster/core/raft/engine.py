"""The trio task that runs `RaftDriver.step` when messages, requests or timers require it.

Peer messages are processed immediately, in the task that received them. So are a lone request and
the last expected request of a batch, because waiting for another turn of the event loop would
double the cost of each hop of a write. Other requests, timers and leftover work wait for the
engine's own task, and proposals that wait for a batch (batch_delay.py) do not even wake it.

Nothing here may block or take longer than a heartbeat. Other code in the same trio thread submits
messages, proposals and reads synchronously and gets callbacks, so no request needs its own task.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import repeat
from math import inf

import trio

from cluster.core.raft.core import Core, ReadDone
from cluster.core.raft.driver import BackgroundCommit, RaftDriver
from cluster.core.raft.log import ForgottenEntries
from cluster.core.raft.messages import Message
from cluster.core.raft.proposals import Done
from cluster.core.raft.snapshot import Snapshots
from cluster.core.system.blocking import Blocking

MARK_EVERY_S = 0.5
SOON_S = 0.002
"""A timer that would fire this soon with nothing to do is rescheduled."""
PAUSE_S = 0.25
"""A step that begins this late means that the process was paused."""


class Engine:
    """Runs the driver.

    `after_step` is called at the end of each step. `mark(term, index)` records
    how much of the log is on disk.
    """

    def __init__(
        self,
        driver: RaftDriver,
        *,
        after_step: Callable[[], None],
        mark: Callable[[int, int], None],
        observe_step: Callable[[float], None] = lambda seconds: None,
    ) -> None:
        self.core: Core = driver.core
        self._driver = driver
        self._observe_step = observe_step
        self._after_step = after_step
        self._mark = mark
        self._inbox: list[tuple[str, Message]] = []  # received before `run`
        self._now = trio.lowlevel.current_clock().current_time
        self._due = False  # the task must run a step
        self._is_collecting = False  # between `begin_requests` and `start_requests`
        self._wake = trio.Event()
        self._sleep = trio.CancelScope()
        self._next_at = 0.0  # the deadline for the next step; any later is a stall
        self._busy_s = 0.0  # the duration of the last step
        self._timer_at = inf  # when the task wakes up
        self._backlog_until = 0.0  # requests that are read before then may be from before a pause
        self._marked_at = self._now()
        self._is_running = False
        self._has_ended = False
        self._failure: Exception | None = None
        self.stalled_s = 0.0  # the longest time for which the loop could not receive

    @property
    def was_paused(self) -> bool:
        """Whether the process has just resumed, so that its sockets may hold old requests."""
        now = self._now()
        return self._is_running and (now - self._next_at > PAUSE_S or now < self._backlog_until)

    @property
    def snapshots(self) -> Snapshots:
        return self._driver.snapshots

    def take_stall_s(self) -> float:
        """Return `stalled_s`, and start measuring it again."""
        stalled_s, self.stalled_s = self.stalled_s, 0.0
        return stalled_s

    def wake(self) -> None:
        """Schedule a step."""
        if not self._due:
            self._due = True
            self._wake.set()

    def propose(self, payload: bytes, done: Done) -> None:
        """Queue a packed operation. `done` gets its result or its error. Hot path."""
        self.core.proposals.add(payload, done)
        if not (self._is_collecting or self._due or self._waits_for_batch()):
            self.wake()

    def read(self, done: ReadDone) -> None:
        """Call `done(None)` once the state is fresh enough for a linearizable read. Hot path."""
        self.core.read(done)
        if not self._is_collecting:
            self.wake()

    def begin_requests(self) -> None:
        """Only queue proposals and reads until `start_requests`, which must follow without an
        await.

        A follower that has postponed applying entries first runs a step, in which it applies them
        if anything now waits for its state.
        """
        if self._driver.apply_at < inf and self._is_running:
            self._step(())
        self._is_collecting = True

    def start_requests(self, is_alone: bool) -> None:
        """Start the queued requests, at once if no more are expected that could share the step.

        That is so if the caller says it (`is_alone`), or if the leader has all that it expects.
        """
        core, self._is_collecting = self.core, False
        if core.new_reads or (core.proposals.pending and not self._waits_for_batch()):
            if self._is_running and (is_alone or core.has_all_proposals()):
                self._step(())
            else:
                self.wake()

    def received(self, sender: str, messages: Sequence[Message]) -> None:
        """Handle a batch of messages from one peer. Hot path."""
        if self._is_running:
            self._step(zip(repeat(sender), messages))
        elif not self._has_ended:
            self._inbox += zip(repeat(sender), messages)

    def received_part(self, sender: str) -> None:
        """Count a part of a long message as a sign of life from its sender."""
        if self._is_running:
            self.core.receive_part(self._now(), sender)
            if self.core.after_fsync:
                self.wake()

    def _waits_for_batch(self) -> bool:
        """Return whether the pending proposals wait for more, and if so set the timer."""
        if not self.core.delays_append(self._now()):
            return False
        deadline = self._driver.deadline = self.core.deadline()
        self._next_at = min(self._next_at, deadline)
        if self._next_at < self._timer_at:
            self._timer_at = self._sleep.deadline = self._next_at
        return True

    def _end(self) -> None:
        self._is_running = False
        self._has_ended = True

    def link_up(self, name: str) -> None:
        self.core.peer_connected(self._now(), name)
        self.wake()

    def link_down(self, name: str) -> None:
        self.core.peer_disconnected(self._now(), name)
        self.wake()

    async def run(self) -> None:
        """Run until cancelled. An exception from a step (a disk error, a bug) stops the node."""
        self._is_running = True
        self._next_at = max(self.core.deadline(), self._now())
        try:
            if self._inbox:
                self._step(self._inbox)
                self._inbox.clear()
            while self._failure is None:
                if self._due:
                    await trio.lowlevel.checkpoint()
                else:
                    self._wake, self._timer_at = trio.Event(), self._next_at
                    with trio.CancelScope(deadline=self._timer_at) as self._sleep:
                        await self._wake.wait()
                if self._is_running and (self._due or self._now() >= self._next_at):
                    self._step(())
            raise self._failure
        except ForgottenEntries as forgotten:
            # Lets the next start detect the loss without a leader, and not vote.
            self._mark(self.core.log.persisted_term, forgotten.acknowledged)
            raise
        finally:
            self._end()

    async def run_commits(self, blocking: Blocking) -> None:
        """Write the commits of a slow disk in a thread, until cancelled. Raises StorageFailed."""
        # The driver has one commit at a time.
        started, commits = trio.open_memory_channel[BackgroundCommit](inf)
        self._driver.start_commit = started.send_nowait
        async for background in commits:
            background.seconds = await blocking(self._write, background)
            if self._is_running:
                self._step(())

    def _write(self, background: BackgroundCommit) -> float:
        began = self._now()
        background.commit.write()
        return self._now() - began

    @contextmanager
    def pause_apply(self) -> Iterator[None]:
        """Apply no entries during the block. Replication and reads continue."""
        self._driver.apply_pauses += 1
        try:
            yield
        finally:
            self._driver.apply_pauses -= 1
            self.wake()

    def _step(self, arrived: Iterable[tuple[str, Message]]) -> None:
        """Run a step in the caller's task. Its exception is raised in the engine's. Hot path."""
        now = self._now()
        # Nothing could be received during the last step, or while the timer was late.
        stalled, late = self._busy_s, now - self._next_at
        if late > 0:
            stalled += late
            if late > PAUSE_S:
                self._backlog_until = now + PAUSE_S
        if stalled > self.stalled_s:
            self.stalled_s = stalled
        self._due = False
        try:
            if self._driver.step(now, arrived, stalled):
                self.wake()
            self._after_step()
            if now - self._marked_at >= MARK_EVERY_S:
                self._marked_at = now
                self._mark(self.core.log.persisted_term, self.core.log.persisted_index)
        except Exception as failure:
            self._failure = failure
            self._end()
            self._wake.set()
            return
        ended = self._now()
        self._busy_s = ended - now
        self._observe_step(self._busy_s)
        if self._due:
            self._next_at = ended
            return
        next_at = self._next_at = max(self._driver.deadline, ended)
        # Most steps postpone the deadline. A needless wake-up now and then costs less than moving
        # the timer each time. So it moves only if the deadline is earlier, or if it is about to
        # fire for nothing.
        if next_at < self._timer_at or (
            self._timer_at < next_at and self._timer_at < ended + SOON_S
        ):
            self._timer_at = self._sleep.deadline = next_at
