"""The handled key changes in a handler's checkpoint (see `pubsub/group_state/failed_changes.py`).

They are an item of a partition's row, after a webhook's attempts.
"""

from collections.abc import Sequence
from typing import Any, Final

from hooks.replicated.attempt_log import ROW_ITEMS
from pubsub.group_state.failed_changes import SINCE
from tremula.limits.events import COMPLETIONS_MAX

_POSITION: Final = ROW_ITEMS + 1


def with_changes(row: Sequence[object], changes: Sequence[object]) -> list[object]:
    """Return a row with changes, and with empty lists for the optional items that it lacks."""
    return [*row, *([] for _ in range(_POSITION - len(row))), changes]


def split_changes(version: int, partitions: Any) -> tuple[Any, list[Any]]:
    """Split a checkpoint's partitions into rows without changes, and the changes."""
    if version < SINCE or not isinstance(partitions, list | tuple):
        return partitions, []
    rows: list[Any] = []
    changes: list[Any] = []
    for row in partitions:
        if isinstance(row, list | tuple) and len(row) == _POSITION + 1:
            *row, attached = row
            changes += attached if isinstance(attached, list | tuple) else ()
        rows.append(row)
    return rows, changes[:COMPLETIONS_MAX]
