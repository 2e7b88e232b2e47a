"""Keep a run from continuing after it has cleaned up for an exception of its own code (ADR 0112).

The journal *explains* the failure of a call, the run's cancellation and a timeout: a replay raises
them again. Any other exception, such as a `KeyError` between two steps, may be gone in the next
attempt. The function would then ship the order that its `except` block has refunded.

So a step, a call or a child that handles such an exception is *marked* before it starts. If the
function continues after the handler, the exception was *swallowed*, and the mark names the entry
that follows. A replay has *skipped* a mark unless it makes that call under an exception again, or
arrives at the following entry. It then continues only with `retry_after_cleanup`.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from tremula.limits.workflows import RECEIPTS_MAX
from tremula.runtime import project
from tremula.runtime.tasks.callables import errors_in
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import ReplayEntry
from tremula.workflows.failures import CallHistory
from tremula.workflows.journal import Journal
from tremula.workflows.runtimes.base import LoopRuntime
from tremula.workflows.types import LookAhead
from tremula.workflows.unmarked_cleanups import find_unmarked

BRANCH_WAIT_S: Final = 1.0  # for another task to reach its cleanup in a replay
BRANCH_SLEEP_S: Final = 5.0  # the same while a task sleeps, if that timer was not recorded
_POLL_S: Final = 0.02

_SKIPPED: Final = (
    '"{}" has cleaned up after an exception that this attempt did not raise, so only a forced retry'
    " continues the run"
)
_NOT_FORCED: Final = "\nThe run has cleaned up, so only a forced retry continues it."
_CONTINUED: Final = (
    "this has cleaned up after an exception, and the run has continued although a replay did not"
    " raise that exception again"
)


async def apply_rule(journal: Journal, of_workflow: bool | None) -> None:
    """Decide whether a run may continue after a cleanup, or end one that needs a forced retry."""
    attempt = journal.attempt
    if journal.needs_force:  # the error stays, because callers branch on its type
        job = await attempt.read("job.show", attempt.queue, attempt.job_id)
        cause = job["failures"][-1]["error"] if job["failures"] else ""
        raise attempt.give_up(cause.removesuffix(_NOT_FORCED) + _NOT_FORCED)
    of_project = project.setting("retry_after_cleanup") == "true"
    if of_project if of_workflow is None else of_workflow:
        return  # unless the run has recorded the opposite
    journal.retry_after_cleanup = False
    if not journal.has_cleanup_rule:
        # A recorded rule would say that all of its cleanup is marked.
        journal.unmarked_cleanups = find_unmarked(journal.replay.recorded)
        journal.must_record_rule = not journal.unmarked_cleanups


class _Handler(NamedTuple):
    """The tasks at the moment of a cleanup call."""

    task: Any
    waiters: list[Any]  # with the function's own task, which may await it later
    all_tasks: set[Any]


class Cleanups:
    """The marks of earlier attempts, and the calls that handle an exception in this one."""

    def __init__(self, journal: Journal, history: CallHistory, look_ahead: LookAhead) -> None:
        self._journal = journal
        self._attempt = journal.attempt
        self._runtime = journal.attempt.runtime
        self._history = history
        self._look_ahead = look_ahead
        marked = [each for each in journal.replay.recorded if each.is_after_exception]
        self._marked = {each.name for each in marked}
        if journal.retry_after_cleanup:
            marked = [each for each in marked if each.warning != _CONTINUED]
        stops = sorted([*marked, *journal.unmarked_cleanups], key=lambda each: each.number)
        self._unreached = {each.name: each for each in stops}
        self._in_handlers: set[JournaledCall] = set()  # of cancellations or unexplained exceptions
        self._errors: dict[JournaledCall, list[BaseException]] = {}  # the unexplained ones
        self._unswallowed: dict[JournaledCall, _Handler] = {}
        self._in_cancelled_tasks: list[JournaledCall] = []  # since the last ordinary call

    def opened(self, call: JournaledCall) -> None:
        """Note which exception a call handles. Hot path."""
        if self._unreached and call.name not in self._marked:
            self._unreached.pop(call.name, None)  # it may be an ordinary call
        handled = call.inherited_error if call.handled_error is None else call.handled_error
        if handled is None:
            self._in_cancelled_tasks.clear()
            return
        errors = [each for each in _being_handled(handled) if not self._history.explains(each)]
        if not errors and isinstance(handled, Exception):
            return  # each replay has this handler, so its calls are ordinary code
        self._in_handlers.add(call)
        self._unreached.pop(call.name, None)
        if not call.has_side_effects or call.is_harmless:
            return
        if any(isinstance(each, self._runtime.cancelled_errors) for each in errors_in(handled)):
            self._in_cancelled_tasks.append(call)  # the exception of a sibling may be the cause
        elif not errors:
            return
        self._errors[call] = errors
        if call.entry is None or call.entry.swallowed_at is None:
            waiters = [self._runtime.root, *self._runtime.ancestors(call.task)]
            tasks = {call.task, *self._runtime.all_tasks()}
            self._unswallowed[call] = _Handler(call.task, waiters, tasks)

    def needs_mark(self, call: JournaledCall) -> bool:
        return call in self._errors and call.name not in self._marked

    async def mark(self, call: JournaledCall) -> None:
        """Record a cleanup before it starts, because its worker may die right after its effect."""
        earlier = call.entry
        entry = await call.record("workflow.cleanup", call.name, call.kind)
        if earlier is None:
            call.unstarted_entry = entry
        else:
            self._journal.entries[call.name] = earlier
        self._marked.add(call.name)

    async def admit(self, call: JournaledCall) -> None:
        """Let a call start new work, or end the attempt. Hot path."""
        if not (self._unreached or self._unswallowed) or call in self._in_handlers:
            return
        await self._wait_for_branches(call.task)
        skipped = self._skipped(call.task)
        if skipped and not await self._comes_before(skipped):
            await self._pass(skipped)
        call.swallowed += islice(self._ended_before(call.task), RECEIPTS_MAX - len(call.swallowed))

    def on_replayed(self, call: JournaledCall, entry: ReplayEntry) -> None:
        """Note that a recorded call follows a handler. No write of its own will say so."""
        if self._unswallowed and call not in self._in_handlers:
            numbers = self._ended_before(call.task)
            self._journal.swallowed += [(number, entry.number) for number in numbers]

    def on_suspended(self, waiting: list[JournaledCall]) -> None:
        """Note the handlers whose branches have returned, because no call may follow for days."""
        entries = [call.entry for call in waiting if call.entry is not None]
        if self._unswallowed and entries and self._in_handlers.isdisjoint(waiting):
            root = self._runtime.root  # it may still be in a handler of its own
            if all(each.task is not root for each in self._unswallowed.values()):
                numbers = self._ended_before(root)
                self._journal.swallowed += [(number, entries[0].number) for number in numbers]

    def _ended_before(self, task: Any) -> Iterator[int]:
        """Yield and forget the marks of the handlers that a task has outlasted."""
        lineage = [task, *self._runtime.ancestors(task)]
        for cleanup, handler in list(self._unswallowed.items()):
            if cleanup.entry is not None and self._follows(lineage, handler):
                del self._unswallowed[cleanup]
                if cleanup.name in self._marked:
                    yield cleanup.entry.number

    async def admit_end(self) -> None:
        """Let the function return or restart, or end the attempt."""
        skipped = [each for each in self._unreached.values() if each.swallowed_at is None]
        if skipped:
            await self._pass(skipped)

    def on_raised(self, error: BaseException) -> None:
        """Note the function's exception. Only that of a task group has cancelled other tasks."""
        if not _is_from_group(error):
            self._in_cancelled_tasks.clear()

    def done_for(self, errors: list[BaseException]) -> JournaledCall | None:
        """Return the first cleanup for an unexplained exception that has ended the function."""
        unexplained = [each for each in errors if not self._history.explains(each)]
        if not unexplained:
            return None
        escaped = set(map(id, self._history.causes(unexplained)))
        calls = [call for call, own in self._errors.items() if escaped & set(map(id, own))]
        for call in calls + self._in_cancelled_tasks:
            # An earlier attempt may have made the same call at the ordinary end of its block.
            if call.entry is not None and (call.entry.is_cleanup or call.name in self._marked):
                return call
        return None

    def _follows(self, lineage: list[Any], handler: _Handler) -> bool:
        """Check whether a task, given with its ancestors, runs after a handler, not beside it."""
        origin = next((task for task in lineage if task in handler.all_tasks), None)
        if origin is handler.task:
            return True
        if origin not in handler.waiters or handler.task in self._runtime.all_tasks():
            return False
        return self._runtime.dropped_by(handler.task) is None  # or its exception is yet to come

    def _skipped(self, task: Any) -> list[ReplayEntry]:
        """Return the unreached marks, except where the replay has rejoined the journal."""
        replay = self._journal.replay
        tasks = [task, *self._runtime.ancestors(task)]
        ahead = {e.number for e in replay.unreached.values() if replay.is_ahead_of(e, tasks)}
        marks = self._unreached.values()
        return [each for each in marks if each.swallowed_at is None or each.swallowed_at in ahead]

    async def _wait_for_branches(self, task: Any) -> None:
        """Give the tasks that are blocked outside of calls the time to reach their cleanup."""
        runtime = self._runtime
        if not (isinstance(runtime, LoopRuntime) and self._journal.replay.has_branches):
            return
        wait_s = BRANCH_WAIT_S if runtime.next_timer() is None else BRANCH_SLEEP_S
        ends_at = runtime.now() + wait_s
        while self._skipped(task) and runtime.now() < ends_at:
            await runtime.sleep(_POLL_S)
            self._attempt.check()

    async def _comes_before(self, skipped: list[ReplayEntry]) -> bool:
        """Check whether a deploy has added the new call ahead of fallbacks that are yet to come."""
        if any(each.swallowed_at is None for each in skipped):
            return False
        unreached = self._journal.replay.unreached.values()
        earlier = {e.name for e in unreached if e.number < skipped[0].number and not e.is_cleanup}
        return bool(earlier and await self._look_ahead(earlier))

    async def _pass(self, skipped: list[ReplayEntry]) -> None:
        """Stop the run, or note in its timeline that it continues."""
        journal = self._journal
        if not journal.retry_after_cleanup:
            await journal.send_notes(with_receipts=True)
            await self._attempt.send("workflow.abort", [], True, True)
            raise self._attempt.give_up(_SKIPPED.format(skipped[0].name))
        for entry in skipped:
            self._unreached.pop(entry.name, None)
            journal.warn(entry.name, _CONTINUED)
        await journal.send_notes()


def _is_from_group(error: BaseException | None) -> bool:
    while not (error is None or isinstance(error, BaseExceptionGroup)):
        error = error.__context__
    return error is not None


def _being_handled(handled: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and those in whose handlers it was raised."""
    pending = list(errors_in(handled))
    seen: set[int] = set()
    while pending:
        error = pending.pop()
        if id(error) not in seen:
            seen.add(id(error))
            yield error
            if isinstance(error, Exception):  # a cancellation may have hit a step's own handler
                pending += errors_in(error.__context__)
