"""The folds in a handler's checkpoint (docs/adr/0084-scheduling-keys.md).

A fold is `[mark, [[revision, slot], ...]]`: the partition has completed every event up to the mark,
except the listed ones. With `[mark]`, the exceptions are those that are stored already. It is the
last item of a partition's row, after the handled changes.
"""

from collections.abc import Sequence
from typing import Any, Final

from hooks.replicated.attempt_log import ROW_ITEMS
from pubsub.group_state.inheritance import Fold
from tremula.limits.events import INTEGER_MAX, PARTITIONS_MAX
from tremula.values.arguments import is_count

SINCE: Final = 13  # entry version
MARKS_ALONE_SINCE: Final = 17
_POSITION: Final = ROW_ITEMS + 2
_LISTS: Final = (list, tuple)  # faster than a union


def with_fold(row: Sequence[object], fold: Fold) -> list[object]:
    """Return a row with a fold, and with empty lists for the optional items that it lacks."""
    wire: list[object] = [fold.mark]
    if fold.waiting is not None:
        wire.append(list(fold.waiting.items()))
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
                case [mark, [*waiting]] if is_count(mark) and _are_waiting(waiting):
                    folds.append(Fold(row[0], mark, dict(waiting)))
                case [mark] if version >= MARKS_ALONE_SINCE and is_count(mark):
                    folds.append(Fold(row[0], mark, None))
        rows.append(row)
    return rows, folds


def _are_waiting(items: list[Any]) -> bool:
    """Validate the exceptions of a fold. Hot path."""
    for item in items:
        if not isinstance(item, _LISTS) or len(item) != 2:
            return False
        revision, slot = item
        if type(revision) is not int or type(slot) is not int:
            return False
        if not (0 <= revision <= INTEGER_MAX and 0 <= slot < PARTITIONS_MAX):
            return False
    return True
