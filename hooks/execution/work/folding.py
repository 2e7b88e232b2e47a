"""Keep the completions above a snoozed event from piling up (docs/adr/0084-snoozed-keys.md).

The cluster stores a partition's *floor*, the revision up to which all events are completed, and
each completion above it. A *snoozed* (postponed) event holds the floor, so those would pile up.

A *fold* replaces them with one statement: all events up to a *mark* are completed, except the
listed ones. If event 10 is snoozed and 11 to 900 are completed, the fold is "up to 900, except 10".
The cluster stores it in the group's *inherited position*. This module does no I/O.
"""

from collections.abc import Mapping

from hooks.configuration.terms import OrderBy
from hooks.execution.events.partition import PartitionWork
from hooks.execution.work.handler_work import HandlerWork
from pubsub.group_state.inheritance import Fold, GroupPosition, slot_of


def must_fold(work: HandlerWork, partition: PartitionWork) -> bool:
    """Return whether the next checkpoint folds a partition's completions. Hot path."""
    if not partition.snoozed or partition.is_quiet:
        return False
    # The later events of a failed key were dropped, and may have to be read again.
    if partition.failed_keys:
        return False
    # A fold needs the key of each event, but with this order `Item.key` is always empty.
    if work.definition.order_by is OrderBy.HANDLER:
        return False
    is_idle = partition.unfinished == partition.snoozed
    if is_idle and partition.folded_to < work.round_end <= work.position_of(partition):
        # A hook on keys gets the existing keys in rounds. The mark shows the leader that only
        # snoozed keys are left of this round, so that the next one may begin.
        return True
    completions_max = max(1, work.buffer.limits.completed_ahead_max // 2)
    return not partition.is_folded and len(partition.completed_above) >= completions_max


def fold_of(work: HandlerWork, partition: PartitionWork) -> Fold:
    """Return a fold up to the partition's read position, except for its in-flight events."""
    mark = work.position_of(partition)
    unconfirmed = (i for i in partition.open.values() if i.revision <= mark and not i.retry)
    return Fold(partition.number, mark, {item.revision: slot_of(item.key) for item in unconfirmed})


def on_folded(
    work: HandlerWork, folds: Mapping[PartitionWork, Fold], inherited: GroupPosition
) -> None:
    """Switch to the position that the cluster has stored after a checkpoint with these folds."""
    work.inherited = inherited
    for partition, sent in folds.items():
        mark = inherited.floor_of(partition.number, work.partition_count)
        partition.forget_folded(sent.mark, mark, inherited.waiting)
