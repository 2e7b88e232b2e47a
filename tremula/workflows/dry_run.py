"""Find out where to raise a cancellation after a deploy has changed the calls before it.

A replay that meets a new call cannot tell whether the recorded calls that are still missing come
later or were removed. Raising too early would skip their cleanup, and going on would continue a
cancelled run. So the function is first replayed with placeholders for the results of new calls.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

from tremula.handlers.exceptions import Snooze
from tremula.limits.workflows import JOURNAL_ENTRIES_MAX
from tremula.tasks.callables import errors_in
from tremula.workflows.journal import Journal
from tremula.workflows.types import Suspended


class _Placeholder:
    """Ends the dry run if the function depends on a result."""

    def _stop(self, *args: Any) -> NoReturn:
        raise Suspended

    __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = _stop


class _DryRun(Journal):
    """Runs and records nothing."""

    missing: set[str]
    is_ahead: bool | None = None

    async def _perform(self, name: str, kind: str, perform: Callable[[str], Awaitable[Any]]) -> Any:
        is_found = name in self.missing or self.state_of(name) == "cancelled"
        if is_found or len(self.unawaited) > JOURNAL_ENTRIES_MAX:  # it keeps all names here
            self.is_ahead = is_found
        elif self.state_of(name) not in ("ready", "waiting"):
            return await perform(name)
        elif not sys.exception():
            return _Placeholder()
        raise self.stop(Snooze())


async def look_ahead(
    replay: Callable[[Journal], Awaitable[Any]], journal: Journal, missing: set[str]
) -> bool | None:
    """Check whether the code reaches a missing or cancelled entry. None: it depends on a result."""
    dry = _DryRun(journal.runtime, journal.queue, journal.job_id, 0, None)
    dry.entries, dry.unique_key, dry.missing = journal.entries, journal.unique_key, missing
    try:
        await replay(dry)
    except BaseException as error:
        if not all(isinstance(each, Exception | Suspended) for each in errors_in(error)):
            raise
        return dry.is_ahead
    finally:
        dry.stop(Snooze())  # for tasks that outlive the function
    return bool(dry.is_ahead)
