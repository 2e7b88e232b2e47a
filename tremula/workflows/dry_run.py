"""Find out whether the code still has a recorded call, after a deploy has changed earlier ones.

A replay that meets a new call cannot tell whether the recorded calls that are still missing come
later or were removed. So the function is replayed once more, with placeholders for new results.

`look_ahead` calls the function with a `_DryRun` in place of the real `Execution`. Each step or wait
returns its outcome from the journal (the cluster's record of the run), or else a `_Placeholder`.
The dry run ends when the function makes a wanted call, returns, or uses a placeholder.
`attempt.stop(Snooze())` ends it early: the next call raises `Suspended`, which unwinds the
function.
"""

import copy
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NoReturn

from tremula.effects import Effect
from tremula.limits.workflows import JOURNAL_ENTRIES_MAX
from tremula.runtime.api.exceptions import Snooze
from tremula.runtime.tasks.callables import errors_in
from tremula.workflows.attempt import RunAttempt
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import CANCELLED
from tremula.workflows.execution import Execution
from tremula.workflows.journal import Journal
from tremula.workflows.types import RunCancelled, Suspended


class _Placeholder:
    """Ends the dry run if the function depends on a result."""

    def _stop(self, *args: Any) -> NoReturn:
        raise Suspended

    __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = _stop


class _DryRun(Execution):
    """Runs and records nothing."""

    def __init__(self, real: Journal, wanted: set[str]) -> None:
        journal = copy.copy(real)
        journal.attempt = RunAttempt(
            real.attempt.runtime, real.attempt.queue, real.attempt.job_id, 0, None
        )
        journal.cursors = {}
        journal.swallowed = []
        super().__init__(journal, _never_nested, strict_replay=False)
        self.is_found: bool | None = None
        self._wanted = wanted
        self._calls = 0

    def submit(self, call: JournaledCall) -> Any:
        self._calls += 1
        if call.name in self._wanted or self._calls > JOURNAL_ENTRIES_MAX:
            self.is_found = call.name in self._wanted
            self.attempt.stop(Snooze())
        return super().submit(call)

    def add_tags(self, tags: Sequence[str]) -> None:
        """Ignore them, because they may be made from placeholders."""

    async def _perform(self, call: JournaledCall) -> Any:
        self.attempt.check()
        entry = call.entry
        if entry is None or not entry.has_ended or entry.is_interrupted:
            if call.is_cleanup:  # the exception may come from a placeholder
                raise self.attempt.stop(Snooze())
            return _Placeholder()
        if entry.state == CANCELLED:
            raise RunCancelled
        return await call.result(entry)

    async def _decide_patch(self, call: JournaledCall) -> bool:
        return call.entry is not None and bool(await call.result(call.entry))

    async def _restart(self, submission: Effect) -> NoReturn:
        self.is_found = bool(self.is_found)
        raise self.attempt.stop(Snooze())


async def _never_nested(names: set[str]) -> NoReturn:
    raise AssertionError("a dry run starts no call")


async def look_ahead(
    function: Callable[[Execution], Awaitable[Any]], journal: Journal, names: set[str]
) -> bool | None:
    """Check whether the code makes one of these calls. None means that it depends on a result."""
    dry = _DryRun(journal, names)
    try:
        await function(dry)
    except BaseException as error:
        expected = (Exception, Suspended, RunCancelled)
        if not all(isinstance(each, expected) for each in errors_in(error)):
            raise
        if dry.is_found is None:
            journal.attempt.warn(
                f'cannot tell whether the code still has "{min(names)}", because that depends on'
                " the result of a new call: guard new calls with run.patched"
            )
        return dry.is_found
    finally:
        dry.attempt.stop(Snooze())  # for tasks that outlive the function
    return bool(dry.is_found)
