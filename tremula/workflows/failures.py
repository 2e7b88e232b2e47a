"""End a run whose function has raised, and tell the cluster what a retry should repeat.

A retry replays the run's journal, and would meet the same recorded failure. So `abort` names the
*culprits*: the calls whose failure or timeout has led to the exception. A retry runs those again.
But the function may have reacted with a *compensation*, such as a refund in an `except` block.
Continuing after that is unsafe, so it takes a forced retry. cleanups.py does the same for
exceptions that have no culprit.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import dropwhile, takewhile
from math import inf
from typing import Any, Final

from tremula.lazy_imports import trio
from tremula.limits.workflows import JOURNAL_ENTRIES_MAX
from tremula.runtime.api.exceptions import GiveUp, Snooze
from tremula.runtime.calls.tracebacks import error_line, error_text
from tremula.runtime.tasks.callables import errors_in
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import COMPLETED, FAILED
from tremula.workflows.journal import Journal
from tremula.workflows.runtimes.base import Runtime
from tremula.workflows.types import RunCancelled, StepFailed
from tremula.workflows.waits import withdraw

_COMPENSATED: Final = ' ("{}" has run since, so only a forced retry repeats it)'
_CANCELLED: Final = "the function awaited a task that was cancelled"
_CLEANED_UP: Final = ' ("{}" has cleaned up since, so only a forced retry continues the run)'


class CallHistory:
    """The calls that the function has made in this attempt, whether replayed or new."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._opened: list[JournaledCall] = []
        self._closed: dict[
            JournaledCall, int
        ] = {}  # in order, with the number of calls opened by then
        # The calls whose task was cancelled, if only cleanup calls have begun since.
        self.cancelled: list[JournaledCall] = []
        self._declared: dict[int, tuple[BaseException, StepFailed]] = {}  # by the first one's id
        self._waiters: dict[Any, None] = {}  # the tasks and futures around failed calls of branches

    def opened(self, call: JournaledCall) -> None:
        self._opened.append(call)
        if not call.is_cleanup:
            self.cancelled.clear()

    def closed(self, call: JournaledCall) -> None:
        self._closed[call] = len(self._opened)
        error = sys.exception()
        if error is not call.handled_error:
            cancellations = self._runtime.cancelled_errors
            if any(isinstance(each, cancellations) for each in errors_in(error)):
                self.cancelled.append(call)
            elif isinstance(error, Exception):
                self._note_failure(call, error)

    def _note_failure(self, call: JournaledCall, error: Exception) -> None:
        entry = call.entry
        if entry is not None and entry.state == FAILED and not isinstance(error, StepFailed):
            self._declared[id(error)] = (error, StepFailed(call.name, entry.error or ""))
        if call.is_in_branch:
            self._waiters |= dict.fromkeys([call.task, *self._runtime.ancestors(call.task)])

    def as_failure(self, error: BaseException) -> BaseException:
        """Return the `StepFailed` that a step's declared exception stands for, or else `error`."""
        declared = self._declared.get(id(error))
        return error if declared is None else declared[1]

    def causes(self, errors: Iterable[BaseException]) -> list[BaseException]:
        """Return some errors and what led to them, back to the nearest failed steps."""
        found: dict[int, BaseException] = {}
        pending = [leaf for error in errors for leaf in errors_in(error)]
        while pending:
            error = self.as_failure(pending.pop())
            if id(error) not in found:
                found[id(error)] = error
                if isinstance(error, Exception) and not isinstance(error, StepFailed):
                    pending += errors_in(error.__cause__ or error.__context__)
        return list(found.values())

    def explains(self, error: BaseException) -> bool:
        """Check whether an exception follows from the journal, so that each replay raises it."""
        if isinstance(self.as_failure(error), StepFailed | RunCancelled):
            return True
        cancellations = self._runtime.cancelled_errors
        if isinstance(error, TimeoutError):  # of asyncio, as opposed to that of a socket
            return bool(self.cancelled) and isinstance(error.__context__, cancellations)
        return bool(self.cancelled) and (isinstance(error, cancellations) or _is_timeout(error))

    def culprits(self, errors: list[BaseException]) -> list[JournaledCall]:
        """Return the calls that have led to these errors, and those that they have interrupted.

        That includes the failures of other branches, which the function would get next.
        """
        causes = self.causes(errors)
        failed = _names_of(causes)
        blamed = set() if failed else set(self._last_interrupted(causes))
        failed |= self._dropped_beside(causes)
        since = dropwhile(lambda call: call.name not in failed, self._closed)
        for call in since:
            if call.name in failed or _is_interrupted(call) or call.can_fail_unattended:
                blamed.add(call)
        return [call for call in self._closed if call in blamed]

    def _last_interrupted(self, causes: list[BaseException]) -> Iterator[JournaledCall]:
        """Yield the last consecutive calls that were interrupted. After a timeout, skip any calls
        that have followed them."""
        latest: Iterator[JournaledCall] = reversed(self._closed)
        if any(map(_is_timeout, causes)):
            latest = dropwhile(lambda call: not _is_interrupted(call), latest)
        return takewhile(_is_interrupted, latest)

    def _dropped_beside(self, causes: list[BaseException]) -> set[str]:
        """Return the names of the calls whose failure has ended only their own branch.

        Those of a `gather` count if its own exception does. Others count if they were concurrent
        with a branch that has failed, and so are not the old failure of a background task.
        """
        drops = [each for each in map(self._runtime.dropped_by, self._waiters) if each is not None]
        concurrent = self._closed_beside(_names_of(causes))
        found: list[BaseException] = []
        hidden_by: dict[int, list[BaseException]] = defaultdict(list)
        for drop in drops:
            dropped = self.causes(drop.errors)
            if drop.raised_instead is None:
                found += [each for each in dropped if _names_of([each]) & concurrent]
            for raised in errors_in(drop.raised_instead):
                hidden_by[id(self.as_failure(raised))] += dropped
        pending = causes + found
        while pending:  # gathers can be nested
            hidden = hidden_by.pop(id(pending.pop()), [])
            found += hidden
            pending += hidden
        return _names_of(found)

    def _closed_beside(self, names: set[str]) -> set[str]:
        """Return the names of the calls that have ended since a branch of these calls began."""
        tasks = {call.task for call in self._closed if call.name in names and call.is_in_branch}
        before = len(list(takewhile(lambda call: call.task not in tasks, self._opened)))
        return {call.name for call, opened in self._closed.items() if opened > before}

    def compensation_for(self, culprits: list[JournaledCall]) -> JournaledCall | None:
        """Return the first step or child with which the function has reacted to any of them."""
        first = self._closed[culprits[0]]
        siblings = {call.task for call in self._opened[:first] if call.is_in_branch}
        failed = [culprits[0], *(each for each in culprits if not _is_interrupted(each))]
        failed_at = {call.task: self._closed[call] for call in reversed(failed)}
        for position, call in enumerate(self._opened[first:], first):
            has_run = call.has_side_effects and call.entry and call.entry.state == COMPLETED
            is_beside = call.task in siblings and position < failed_at.get(call.task, inf)
            if has_run and not call.is_harmless and (call.is_cleanup or not is_beside):
                return call
        return None


def _names_of(errors: list[BaseException]) -> set[str]:
    return {each.step for each in errors if isinstance(each, StepFailed)}


def _is_interrupted(call: JournaledCall) -> bool:
    return call.entry is not None and (call.entry.is_interrupted or call.entry.is_abandoned)


def _is_timeout(error: BaseException) -> bool:
    return isinstance(error, TimeoutError | trio.TooSlowError)


def _is_timeout_recorded(journal: Journal, cancelled: list[JournaledCall]) -> bool:
    """Check whether every replay would cancel these calls again."""
    if not cancelled:
        return False
    has_fired = any(map(journal.replay.was_received, journal.replay.timers.values()))
    return has_fired or any(map(_is_interrupted, cancelled))


def _original_error(journal: Journal, errors: list[BaseException]) -> BaseException:
    """Return what has ended the run. A step's own exception exists only if it has just run."""
    for error in errors:
        if isinstance(error, StepFailed):
            return journal.attempt.step_errors.get(error.step, error)
    return next((each for each in errors if isinstance(each, Exception)), RuntimeError(_CANCELLED))


def _summary(error: BaseException) -> str:
    return str(error) if isinstance(error, StepFailed | GiveUp) else error_line(error)


async def abort(
    journal: Journal,
    history: CallHistory,
    errors: list[BaseException],
    cleanup: JournaledCall | None,
) -> None:
    """Stop the attempt if another one could not help, or must not. Else it fails like any job's.

    `cleanup` has run for one of the errors that the journal does not explain.
    """
    attempt = journal.attempt
    if all(isinstance(each, RunCancelled) for each in errors):
        await attempt.send("workflow.abort", [])
        raise attempt.stop(Snooze())

    errors = list(map(history.as_failure, errors))
    culprits = history.culprits(errors)
    compensation = history.compensation_for(culprits) if culprits else None
    final = [str(each) for each in errors if isinstance(each, StepFailed | GiveUp)]
    timeouts = [error_text(each) for each in errors if _is_timeout(each)]
    has_timed_out = bool(timeouts) and _is_timeout_recorded(journal, history.cancelled)
    if has_timed_out:
        final += timeouts
    advice = "" if compensation is None else _COMPENSATED.format(compensation.name)
    if cleanup is not None and not journal.retry_after_cleanup:
        final = [_summary(each) for each in errors if isinstance(each, Exception)] or [_CANCELLED]
        advice = _CLEANED_UP.format(cleanup.name)

    names = [call.name for call in culprits][:JOURNAL_ENTRIES_MAX]
    if final and advice and not journal.retry_after_cleanup:  # a deploy may change the replay
        await attempt.send("workflow.abort", names, True, True)
    elif names:
        await attempt.send("workflow.abort", names, compensation is not None)

    if has_timed_out:
        for call in history.cancelled:
            if call.kind == "wait" and call.entry is not None and not call.entry.is_interrupted:
                await withdraw(journal, call.name)
    if final:
        raise attempt.give_up("; ".join(final) + advice, _original_error(journal, errors))
    ordinary = [each for each in errors if isinstance(each, Exception)]
    if len(ordinary) < len(errors):  # a worker would take the others for its own exit
        cancelled = RuntimeError(_CANCELLED)
        raise attempt.stop(ordinary[0] if ordinary else cancelled)
