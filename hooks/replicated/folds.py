"""The folds in a handler's checkpoint (docs/adr/0084-snoozed-keys.md).

A fold is `[mark, [[revision, slot], ...]]`: the partition has completed every event up to the mark,
except the listed ones. It is the last item of a partition's row, after the handled changes.
"""

from collections.abc import Sequence
from typing import Any, Final

from hooks.replicated.attempt_log import ROW_ITEMS
from pubsub.group_state.inheritance import Fold
from tremula.limits.events import PARTITIONS_MAX
from tremula.values.arguments import is_count

SINCE: Final = 13  # entry version
_POSITION: Final = ROW_ITEMS + 2


def with_fold(row: Sequence[object], fold: Fold) -> list[object]:
    """Return a row with a fold, and with empty lists for the optional items that it lacks."""
    wire = [fold.mark, [list(each) for each in fold.waiting.items()]]
    return [*row, *([] for _ in range(_POSITION - len(row))), wire]


def split_folds(version: int, partitions: Any) -> tuple[Any, list[Fold]]:
    """Split a checkpoint's partitions into rows without folds, and the well-formed folds."""
    if version < SINCE or not isinstance(partitions, list | tuple):
        return partitions, []
    rows: list[Any] = []
    folds: list[Fold] = []
    for row in partitions:
        if isinstance(row, list | tuple) and len(row) == _POSITION + 1:
            *row, attached = row
            match attached:
                case [mark, [*waiting]] if is_count(mark) and all(map(_is_waiting, waiting)):
                    folds.append(Fold(row[0], mark, dict(waiting)))
        rows.append(row)
    return rows, folds


def _is_waiting(item: Any) -> bool:
    if not isinstance(item, list | tuple) or len(item) != 2:
        return False
    return is_count(item[0]) and is_count(item[1]) and item[1] < PARTITIONS_MAX
