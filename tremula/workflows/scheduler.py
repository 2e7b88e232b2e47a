"""Decide when a call may start, when it gets its outcome, and when the run is suspended.

A call is a step or a wait of a workflow, and `Execution` consults the scheduler at each of its
stages. This base class serves sync workflows, where little is to decide: a wait suspends the run,
and the next attempt replays it. The empty methods matter only in `TaskScheduler`, for async ones.

A running step learns of a cancellation by polling the cluster. A *watch* is a long poll in the
background, whose response only makes the next poll happen sooner.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import outcome

from tremula.runtime.api.exceptions import Snooze
from tremula.runtime.tasks.coroutines import finish
from tremula.values.units import as_duration
from tremula.workflows import deploys
from tremula.workflows.calls import JournaledCall
from tremula.workflows.cancellation import Cancellation
from tremula.workflows.entries import WAITING, ReplayEntry
from tremula.workflows.interruptions import Interruptions
from tremula.workflows.journal import Journal
from tremula.workflows.types import Suspended
from tremula.workflows.waits import WaitCall

POLL_S: Final = 0.5  # how often a run that is in memory checks for its waits and a cancellation
WATCH_AFTER_S: Final = 0.1  # a shorter attempt without waits saves the request of a watch


class Scheduler:
    """The scheduler of a sync workflow, which makes one call at a time. See `TaskScheduler`."""

    def __init__(self, journal: Journal, cancellation: Cancellation) -> None:
        self.interruptions = Interruptions(journal)
        self.on_suspended: Callable[[list[JournaledCall]], None] = lambda waiting: None
        self._journal = journal
        self._attempt = journal.attempt
        self._cancellation = cancellation
        self._polled_at = self._attempt.started_at
        self._watch_at = self._attempt.started_at + WATCH_AFTER_S
        self._is_watching = False
        self._has_news = False  # from a watch, since the last poll began

    async def run(self, function: Callable[[], Awaitable[Any]]) -> outcome.Outcome[Any]:
        """Call the workflow function, and return how it has ended once no call is open."""
        ended: outcome.Outcome[Any] = await outcome.acapture(function)
        return ended

    def open(self, call: JournaledCall) -> None:
        """Note that a task has begun to await a call."""
        if call.is_in_branch:
            self._attempt.warn(
                "a replay does not repeat the order or the interruptions of calls from other"
                " threads: use children, or an async workflow"
            )

    def close(self, call: JournaledCall, *, has_raised: bool) -> None:
        """Note that a call returns to the function."""

    async def wait_for_start(self, call: JournaledCall) -> None:
        """Wait until a call may start new work."""
        await self.unwind_if_stuck()
        if call.needs_other_process:
            raise await self._release()
        await self._journal.send_notes()

    async def unwind_if_stuck(self) -> None:
        """End the attempt if a step has outlasted its grace period."""
        if self._attempt.left_steps.are_running:
            raise await self._release()

    async def wait_for_cluster(self, call: JournaledCall) -> None:
        """Wait until a call's entry has stopped waiting, or suspend the run."""
        hold_s = call.hold_until - self._attempt.runtime.now()
        if hold_s > 0 and await self._journal.watch([call.name], hold_s):
            entry = await self._journal.reload(call.name)
            if entry.state != WAITING:
                return
        raise await self._suspend([call])

    async def wait_for_withdrawal(self, call: JournaledCall) -> bool:
        """Withdraw the cancelled calls to hooks. Return True if this is one, and has ended."""
        return False

    async def wait_for_interruption(self, call: JournaledCall) -> None:
        """Wait until a call is cancelled as the journal says. Return if that does not happen."""

    def note_expired_timers(self) -> None:
        """Put the timers that have fired ahead of any further outcome."""

    def is_behind_timer(self, entry: ReplayEntry) -> bool:
        """Check whether a wait has ended only after a timer that has yet to fire."""
        return False

    async def wait_for_timers(self, call: JournaledCall) -> None:
        """Wait until those timers have had their chance to cancel the call."""

    async def wait_for_turn(self, call: JournaledCall) -> None:
        """Wait until the function may receive a call's outcome. This cannot be cancelled."""

    async def wait_for_restart(self) -> None:
        """Wait until no step is running, and let nothing else start."""

    def check_cancellation(self, call: JournaledCall) -> None:
        """Stop a running step if the run is cancelled. The step itself calls this."""
        if not call.is_cancellable or call.running is None:
            return
        now = self._attempt.runtime.now()
        if self._has_news or now >= self._polled_at + POLL_S:
            self._has_news = False
            self._polled_at = now
            if finish(self._journal.poll([])):
                call.running.stop()
                return
        if not self._is_watching and now >= self._watch_at:
            self._is_watching = True
            self._attempt.runtime.start_helper(self._watch)

    async def _watch(self) -> None:
        self._has_news = await self._journal.watch(self._waiting_names())
        self._is_watching = False

    def _waiting_names(self) -> list[str]:
        return []

    async def _release(self) -> Suspended:
        """End the attempt without counting it. A replay continues the run."""
        await self._journal.send_notes(with_receipts=True)
        return self._attempt.stop(Snooze(delay=as_duration(self._attempt.release_delay_ms)))

    async def _suspend(self, waiting: list[JournaledCall]) -> Suspended:
        journal = self._journal
        for call in waiting:
            call.on_suspended()
        self.on_suspended(waiting)
        if journal.replay.unreached:
            wanted = {on for call in waiting if isinstance(call, WaitCall) for on in call.sources}
            await deploys.release_signals(journal, journal.replay.unreached, wanted)
            await deploys.withdraw_unreached_calls(journal)
        await journal.send_notes(with_receipts=True)
        return self._attempt.suspend()
