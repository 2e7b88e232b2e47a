"""Decide which calls the cancellation of a run interrupts: one in each of its branches.

A call is a step or a wait, with an entry in the run's journal. A branch is a task of the workflow
function. Calls in `except` or `finally` are cleanup, and are not interrupted. A cancellation passes
through three stages:

    requested   the worker knows of the cancellation, and no call has recorded it
    reached     a call has found its entry cancelled
    raised      one branch has got `RunCancelled`, and may clean up. Each other branch is unaware,
                until a call of its own raises it too

A replay raises it at the recorded entries, because an earlier call would skip their cleanup.
"""

from itertools import takewhile
from typing import Any, Final

from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import CANCELLED
from tremula.workflows.journal import Journal
from tremula.workflows.types import LookAhead

_SWALLOWED: Final = (
    "the run completes although it was cancelled, because RunCancelled did not propagate. Raise it"
    " again, also from the results of gather(..., return_exceptions=True)"
)


class Cancellation:
    """The state of a run's cancellation in this attempt."""

    def __init__(self, journal: Journal, look_ahead: LookAhead) -> None:
        self._journal = journal
        self._runtime = journal.attempt.runtime
        self._look_ahead = look_ahead
        self._is_requested = journal.begun.is_cancelled
        self._is_reached = False  # a call has found its entry cancelled
        self._is_raised = False
        self._unaware_tasks: set[Any] = set()  # existed then, and have not received it since
        recorded = journal.replay.recorded
        # The entries before the first cancelled one, or all if none is cancelled.
        self._earlier = {e.name for e in takewhile(lambda e: e.state != CANCELLED, recorded)}
        self._was_recorded = len(self._earlier) < len(recorded)

    @property
    def is_spreading(self) -> bool:
        """Whether the worker knows of it, and the function does not yet."""
        return (self._is_requested or self._is_reached) and not self._is_raised

    @property
    def was_missed(self) -> bool:
        """Whether the journal has it, and no call has raised it."""
        return self._was_recorded and not self._is_raised

    def warn_if_swallowed(self) -> None:
        """Call this when the function has returned normally."""
        if self._is_raised:
            entries = self._journal.entries.values()
            self._journal.warn(next(e.name for e in entries if e.state == CANCELLED), _SWALLOWED)

    def on_requested(self) -> None:
        self._is_requested = not self._was_recorded  # a replay finds the right place itself

    def on_reached(self) -> None:
        self._is_reached = True

    def on_raised(self, task: Any) -> None:
        """Let a branch, and the tasks to which the exception may propagate, clean up."""
        if not self._is_raised:
            self._is_raised = True
            self._unaware_tasks = set(self._runtime.all_tasks())
        self._unaware_tasks -= {task, *self._runtime.ancestors(task)}

    def is_unaware(self, task: Any) -> bool:
        """Check whether other branches have received the cancellation, and this one has not."""
        return task in self._unaware_tasks

    async def start_or_cancel(self, call: JournaledCall) -> None:
        """Start a call that has no outcome, or record that the cancellation interrupts it."""
        if call.is_cleanup or not await self._interrupts(call):
            call.is_cancellable = not (call.is_cleanup or self._was_recorded or self._is_raised)
            await call.start()
        else:
            call.is_cancellable = True
            await call.record_cancellation()

    async def _interrupts(self, call: JournaledCall) -> bool:
        """Return whether the cancellation applies to a call that is about to start."""
        if self._is_raised:
            # A task that was started since then knows no more than those that wait for it.
            return any(map(self.is_unaware, [call.task, *self._runtime.ancestors(call.task)]))
        if self.is_spreading:
            return True
        if not self._was_recorded or call.entry is not None:
            return False
        # A deploy has added this call. Raising before the recorded calls would skip their cleanup,
        # and going on after them would continue a cancelled run.
        missing = self._earlier & self._journal.replay.unreached.keys()
        if not missing:
            return True
        cancelled = {each.name for each in self._journal.replay.recorded if each.state == CANCELLED}
        comes_later = await self._look_ahead(missing | cancelled)
        if comes_later is None:
            return call.kind in ("wait", "sleep")
        return not comes_later
