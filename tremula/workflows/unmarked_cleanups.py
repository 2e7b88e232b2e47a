"""Find the cleanup in a journal that has no marks, because it began before entry version 16.

Such a journal only says which calls handled some exception, or were not cancellable. Each counts as
marked until a replay reaches it (cleanups.py).
"""

from collections.abc import Sequence
from dataclasses import replace

from tremula.workflows.entries import ReplayEntry

_WITH_SIDE_EFFECTS = ("step", "children", "call")


def find_unmarked(recorded: Sequence[ReplayEntry]) -> list[ReplayEntry]:
    """Return copies of the entries that may have undone something, with their `swallowed_at`."""
    found = []
    for index, entry in enumerate(recorded):
        is_unmarked = entry.is_cleanup and not entry.is_after_exception
        if not is_unmarked or entry.kind not in _WITH_SIDE_EFFECTS:
            continue
        if not _was_retried(entry, recorded[:index]):
            found.append(replace(entry, swallowed_at=_following(entry, recorded[index + 1 :])))
    return found


def _was_retried(cleanup: ReplayEntry, earlier: Sequence[ReplayEntry]) -> bool:
    """Check whether someone has since repeated the failed call that a cleanup has handled."""
    steps = (each for each in earlier if each.kind in _WITH_SIDE_EFFECTS)
    ended_later = (each.ended_ms is None or each.ended_ms > cleanup.started_ms for each in steps)
    return not cleanup.is_in_branch and any(ended_later)  # in a branch, a sibling ends later too


def _following(cleanup: ReplayEntry, later: Sequence[ReplayEntry]) -> int | None:
    """Return the number of the first entry that shows that the function has left a handler."""
    for entry in later:
        may_be_sibling = cleanup.is_in_branch and entry.is_in_branch
        if not (entry.is_cleanup or may_be_sibling):
            return entry.number
    return None
