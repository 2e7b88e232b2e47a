"""Keep the completions above a waiting event from piling up (docs/adr/0084-scheduling-keys.md).

The cluster stores a partition's *floor*, the revision up to which all events are completed, and
each completion above it. An event that waits holds the floor, so those would pile up.

A *fold* replaces them with one statement: all events up to a *mark* are completed, except the
listed ones. If event 10 waits and 11 to 900 are completed, the fold is "up to 900, except 10".
The cluster stores it in the group's *inherited position*. This module does no I/O.
"""

from collections.abc import Mapping
from itertools import chain
from typing import Final

from hooks.execution.events.partition import PartitionWork
from hooks.execution.work.handler_work import HandlerWork
from pubsub.group_state.inheritance import Fold, GroupPosition, slot_of
from tremula.limits.events import COMPLETIONS_MAX

_LAG_PER_EXCEPTION: Final = 4  # a fold rewrites all exceptions, so many of them make it rarer
_MANY_EXCEPTIONS: Final = 1_024  # from which a fold avoids listing them
_JOINING_SHARE: Final = 4  # a partition joins another's fold from this part of the usual count


def to_fold(work: HandlerWork) -> list[PartitionWork]:
    """Return the partitions whose completions the next checkpoint folds. Hot path."""
    # Fold halfway to the limit, so that work continues while the fold commits.
    limit = min(work.buffer.limits.completed_ahead_max, COMPLETIONS_MAX // 2)
    count_max = max(1, limit // 2)
    if not work.overdue and work.buffer.count_completions() < count_max:
        return []
    able = [each for each in work.partitions.values() if _can_fold(work, each)]
    if not any(_is_due(work, each, count_max) for each in able):
        return []
    # A fold rewrites the exceptions of the whole group, so those that are nearly due join it.
    return [each for each in able if _is_due(work, each, max(1, count_max // _JOINING_SHARE))]


def request_lagging(work: HandlerWork) -> None:
    """Let the partitions fold whose marks lag far, even if they have few completions.

    The lowest mark decides which first failures the cluster can forget (`folded_rows.py`).
    """
    work.overdue = {}
    exceptions = len(work.inherited.waiting)
    lag_max = max(work.buffer.limits.completed_ahead_max, _LAG_PER_EXCEPTION * exceptions)
    for each in work.partitions.values():
        position = work.position_of(each)
        lag = position - max(each.floor, each.folded_to)
        if lag >= lag_max and _can_fold(work, each):
            work.overdue[each] = position


def _can_fold(work: HandlerWork, partition: PartitionWork) -> bool:
    if partition.is_former or partition.is_quiet:  # it has moved, or may start no attempts
        return False
    if not work.buffer.can_fold or not work.buffer.waits(partition):
        return False
    dropped = sum(len(item.dropped or ()) for item in partition.failed_keys.values())
    return not partition.failed_keys or dropped < work.buffer.waiting_max


def _is_due(work: HandlerWork, partition: PartitionWork, count: int) -> bool:
    if partition.folded_to < work.overdue.get(partition, 0) <= work.position_of(partition):
        return True
    return not partition.is_folded and len(partition.completed_above) >= count


def fold_of(work: HandlerWork, partition: PartitionWork) -> Fold:
    """Return a fold of what a partition has read and completed, except its in-flight events."""
    finished = (item.revision for item in work.finished if item.partition is partition)
    newest = max([work.overdue.get(partition, 0), *partition.completed_above, *finished])
    mark = min(newest, work.position_of(partition))
    if (moved := _mark_without_new_exceptions(work, partition, mark)) is not None:
        return Fold(partition.number, moved, None)
    unconfirmed = (i for i in partition.open.values() if i.revision <= mark and not i.retry)
    waiting = {item.revision: slot_of(item.key) for item in unconfirmed}
    waiting |= {each: slot for each, slot in partition.shelf.slots.items() if each <= mark}
    # The later events of a failed key were dropped, and are needed unless its failure commits.
    for key, failed in partition.failed_keys.items():
        dropped = sorted(each for each in failed.dropped or () if each <= mark)
        waiting |= dict.fromkeys(dropped, slot_of(key))
    return Fold(partition.number, mark, waiting)


def _mark_without_new_exceptions(
    work: HandlerWork, partition: PartitionWork, mark: int
) -> int | None:
    """Return a lower mark that needs no list, if there are many exceptions and it suffices.

    Otherwise each fold of the healthy keys would rewrite the exceptions of all blocked ones.
    """
    stored, folded_to = work.inherited.waiting, partition.folded_to
    is_current = folded_to == work.inherited.floor_of(partition.number, work.partition_count)
    if len(stored) < _MANY_EXCEPTIONS or not (work.moves_marks and folded_to and is_current):
        return None
    if partition.failed_keys or partition in work.overdue:
        return None
    unfinished = chain(partition.open, partition.shelf.slots)
    mark = min(mark, min(filter(folded_to.__lt__, unfinished), default=mark + 1) - 1)
    folded = sum(folded_to < each <= mark for each in partition.completed_above)
    return mark if folded and 2 * folded >= len(partition.completed_above) else None


def on_folded(
    work: HandlerWork, folds: Mapping[PartitionWork, Fold], inherited: GroupPosition
) -> None:
    """Switch to the position that the cluster has stored after a checkpoint with these folds."""
    work.inherited = inherited
    for partition, sent in folds.items():
        mark = inherited.floor_of(partition.number, work.partition_count)
        if work.overdue.get(partition, 0) <= sent.mark:
            work.overdue.pop(partition, None)
        partition.forget_folded(sent.mark, mark, inherited.waiting)
