"""Carry out the calls of a workflow function: from the journal if it has them, or else for real.

The journal is the cluster's record of a run, with an entry for each call (a step, a wait or
children). Each attempt runs the function from the start. `Run` passes every call to `submit`, and
awaiting the result runs `_perform`:

    _open       notes which task makes the call; any but the function's own is a branch
    _work       starts the call or waits for the cluster, until its entry has an outcome
    _receive    returns or raises that outcome, in the same order as in earlier attempts

A replay skips `_work`. The scheduler decides when each stage may proceed, and suspends the run if
only waits are left. A call is *cleanup* if it is made in `except` or `finally`, and *interrupted*
if the function has cancelled its task, as a timeout does.
"""

import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NoReturn

from outcome import Outcome

from tremula.effects import Effect
from tremula.limits.workflows import RESTART_SOURCES_MAX
from tremula.runtime.api.exceptions import Snooze
from tremula.runtime.tasks.callables import errors_in
from tremula.runtime.tasks.wrong_loop import wrong_loop_behind
from tremula.workflows import deploys
from tremula.workflows.attempt import REFUSALS
from tremula.workflows.calls import JournaledCall
from tremula.workflows.cancellation import Cancellation
from tremula.workflows.children import ChildrenCall
from tremula.workflows.cleanups import Cleanups
from tremula.workflows.entries import CANCELLED, WAITING, ReplayEntry
from tremula.workflows.failures import CallHistory
from tremula.workflows.journal import Journal
from tremula.workflows.names import CallNames
from tremula.workflows.pending import Pending, PendingCall, PendingCondition
from tremula.workflows.runtimes.base import LoopRuntime
from tremula.workflows.scheduler import Scheduler
from tremula.workflows.task_scheduler import TaskScheduler
from tremula.workflows.types import LookAhead, RunCancelled, StepFailed
from tremula.workflows.waits import WaitCall

_WRONG_LOOP_DELAY_MS: Final = 5_000
_OTHER_ARGUMENTS: Final = (
    "a replay has passed other arguments than the recorded call had. Sort sets, and get times and"
    " random values from steps"
)


class Execution:
    """One call of the workflow function."""

    def __init__(self, journal: Journal, look_ahead: LookAhead, *, strict_replay: bool) -> None:
        self.journal = journal
        self.attempt = journal.attempt
        self.names = CallNames(self.attempt)
        self.history = CallHistory(self.attempt.runtime)
        self.cleanups = Cleanups(journal, self.history, look_ahead)
        self.cancellation = Cancellation(journal, look_ahead)
        self.unawaited: dict[str, None] = {}
        self._runtime = self.attempt.runtime
        self._look_ahead = look_ahead
        self._strict_replay = strict_replay
        self._root: Any = None  # the function's own task
        self.scheduler: Scheduler
        if isinstance(self._runtime, LoopRuntime):
            self.scheduler = TaskScheduler(journal, self.cancellation, self._runtime)
        else:
            self.scheduler = Scheduler(journal, self.cancellation)
        self.scheduler.on_suspended = self.cleanups.on_suspended

    async def run(self, function: Callable[[], Awaitable[Any]]) -> Outcome[Any]:
        async def main() -> Any:
            self._root = self._runtime.current_task()
            try:
                return await function()
            except Exception as error:
                await self._stop_if_on_wrong_loop(error)
                self.cleanups.on_raised(error)
                raise

        return await self.scheduler.run(main)

    def submit(self, call: JournaledCall) -> Pending[Any]:
        """Return the awaitable for a call."""
        entry = call.entry
        if entry is not None and entry.kind != call.kind:
            raise self.attempt.give_up(
                f'"{call.name}" is of kind {entry.kind} in the journal, and {call.kind} in the'
                " code: rename it, then retry the run"
            )
        return PendingCall(self._perform(call), self._expect_await(call.name))

    def patched(self, name: str) -> Pending[bool]:
        self.names.validate(name)
        call = deploys.PatchCall(self.journal, name, self._look_ahead)
        return PendingCondition(self._decide_patch(call), self._expect_await(call.name))

    def add_tags(self, tags: Sequence[str]) -> None:
        self.journal.tags.add(tags)

    def restart(self, submission: Effect) -> Pending[NoReturn]:
        self.names.validate("run.restart")
        return PendingCall(self._restart(submission), self._expect_await("run.restart"))

    def _expect_await(self, name: str) -> Callable[[], object]:
        """Note a call as not awaited yet, and return the function that clears the note."""
        self.unawaited[name] = None
        return partial(self.unawaited.pop, name, None)

    def _open(self, call: JournaledCall) -> None:
        self.attempt.check()
        call.task = self._runtime.current_task()
        call.is_in_branch = call.task is not self._root
        if call.is_in_branch:
            call.inherited_error = self._runtime.inherited_error(call.task)
            call.is_cleanup |= call.inherited_error is not None
        self.journal.replay.reach(call.name, call.task)
        self.scheduler.open(call)

    async def _perform(self, call: JournaledCall) -> Any:
        """Return or raise the outcome of a call. Hot path."""
        if isinstance(call, ChildrenCall) and not call.jobs and call.entry is None:
            return []
        if call.entry is None and (handled := sys.exception()) is not None:
            await self._stop_if_on_wrong_loop(handled)
        self._open(call)
        self.history.opened(call)
        self.cleanups.opened(call)
        has_raised = True
        try:
            entry = call.entry
            if entry is not None:
                self.cleanups.on_replayed(call, entry)
            if entry is not None and entry.fingerprint not in (None, call.fingerprint):
                await self._report_other_arguments(call)
            if entry is None or not entry.has_ended or self.scheduler.is_behind_timer(entry):
                entry = await self._work_until_ended(call)
            result = await self._receive(call, entry)
            has_raised = False
            return result
        except StepFailed:  # that of a hook is also among REFUSALS
            raise
        except REFUSALS as error:
            if error is call.declared_error:
                raise
            raise self.attempt.give_up(f'"{call.name}" was refused: {error.message()}') from None
        finally:
            self.history.closed(call)
            self.scheduler.close(call, has_raised=has_raised)

    async def _stop_if_on_wrong_loop(self, error: BaseException) -> None:
        """Keep the function from cleaning up after an error that only says to declare its loop."""
        wrong_loop = wrong_loop_behind(error)
        if wrong_loop is None or not isinstance(self._runtime, LoopRuntime):
            return
        if not self.journal.replay.unreached:
            raise self.attempt.give_up(f"WrongLoop: {wrong_loop}", wrong_loop)
        # An earlier attempt came further, so the run can continue after a fix or a rollback.
        name = next(iter(self.journal.replay.unreached))
        self.journal.warn(name, f"a replay has stopped before this call, because {wrong_loop}")
        await self.journal.send_notes()
        raise self.attempt.postpone(str(wrong_loop), _WRONG_LOOP_DELAY_MS)

    async def _report_other_arguments(self, call: JournaledCall) -> None:
        self.journal.warn(call.name, _OTHER_ARGUMENTS)
        if self._strict_replay:
            await self.journal.send_notes()
            raise self.attempt.give_up(f'"{call.name}": {_OTHER_ARGUMENTS}')

    async def _work_until_ended(self, call: JournaledCall) -> ReplayEntry:
        try:
            if call.is_cleanup and self._must_finish(call):
                entry = await self._runtime.shield(self._work(call))
            else:
                entry = await self._work(call)
        except BaseException as error:
            is_cancelled = any(
                isinstance(each, self._runtime.cancelled_errors) for each in errors_in(error)
            )
            if not is_cancelled:
                raise
            self.scheduler.note_expired_timers()
            if await self.scheduler.wait_for_withdrawal(call):
                return self.journal.entries[call.name]
            self.scheduler.interruptions.add(call)
            raise
        self.scheduler.note_expired_timers()
        return entry

    def _must_finish(self, call: JournaledCall) -> bool:
        """Check whether a branch's cleanup continues when a sibling's exception cancels the branch.

        A wait after an ordinary failure does not, because it may be a fallback that never ends.
        A call to a hook even outlasts the function's timeouts, because it has one of its own.
        """
        if call.kind == "call":
            return True
        handled = sys.exception()
        if handled is None or self._runtime.has_timeout():
            return False
        return call.has_side_effects or not isinstance(handled, Exception)

    async def _work(self, call: JournaledCall) -> ReplayEntry:
        while True:
            entry = call.entry
            if entry is not None and entry.has_ended:
                if self.scheduler.is_behind_timer(entry):
                    await self.scheduler.wait_for_timers(call)
                return entry
            if entry is not None and entry.state == WAITING and call.is_registered(entry):
                await self.scheduler.wait_for_cluster(call)
                continue
            await self.scheduler.wait_for_start(call)
            if entry is None and self.journal.replay.unreached:
                await self._reconcile(call)
            if call.entry is not entry:
                continue
            if call.is_cleanup or not self.cancellation.is_spreading:  # or it does not start
                await self.cleanups.admit(call)
            if self.cleanups.needs_mark(call):
                await self.cleanups.mark(call)
            else:
                await self.cancellation.start_or_cancel(call)

    async def _reconcile(self, call: JournaledCall) -> None:
        """Handle a call without an entry, in a journal that has entries without a call."""
        if isinstance(call, WaitCall):
            await deploys.adopt_replaced_wait(call, self._root, self._look_ahead)
        elif call.kind == "step":
            await deploys.repeat_unrecorded_timeout(call, self._root, self._look_ahead)

    async def _receive(self, call: JournaledCall, entry: ReplayEntry) -> Any:
        """Pass an outcome to the function. It takes precedence over a cancellation of the task."""
        if entry.is_interrupted:
            try:
                await self.scheduler.wait_for_interruption(call)
            finally:
                await self._take_turn(call)
            return call.result_without_cancellation(entry)
        if entry.state == CANCELLED:
            self.cancellation.on_reached()
            await self._take_turn(call)
            self.cancellation.on_raised(call.task)
            raise RunCancelled
        if self.journal.replay.needs_order(entry, is_in_branch=call.is_in_branch):
            await self._take_turn(call)
        return await call.result(entry)

    async def _take_turn(self, call: JournaledCall) -> None:
        await self.scheduler.wait_for_turn(call)
        self.journal.receive(call.name)

    async def _decide_patch(self, call: JournaledCall) -> bool:
        self._open(call)
        try:
            if call.entry is None or call.entry.result is None:
                # Shielded, because a replay returns the answer without a chance to be cancelled.
                await self._runtime.shield(self.scheduler.wait_for_start(call))
                await call.start()
            return bool(await call.result(self.journal.entries[call.name]))
        except REFUSALS as error:
            raise self.attempt.give_up(f"run.patched was refused: {error.message()}") from None
        finally:
            self.scheduler.close(call, has_raised=False)

    async def _restart(self, submission: Effect) -> NoReturn:
        journal = self.journal
        await self.scheduler.wait_for_restart()
        # Pass on how far each source was read, so that the restarted run gets no event twice.
        sources = [[on.kind, on.name, on.of_key, at, at] for on, at in journal.cursors.items()]
        try:
            await self.scheduler.interruptions.record()
            await self.scheduler.unwind_if_stuck()
            await self.cleanups.admit_end()
            await deploys.release_signals(journal, journal.entries, wanted=None)
            await deploys.report_removed_calls(journal)
            await journal.send_notes()
            units = self.attempt.units([submission])
            await self.attempt.send("workflow.restart", units, sources[-RESTART_SOURCES_MAX:])
        except REFUSALS as error:
            raise self.attempt.give_up(f'"run.restart" was refused: {error.message()}') from None
        self.attempt.has_restarted = True
        raise self.attempt.stop(Snooze())
