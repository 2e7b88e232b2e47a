"""Keep the completions above a snoozed event from piling up (docs/adr/0084-snoozed-keys.md).

This module does no I/O.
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
    if partition.failed_keys:  # the events that they have dropped may be read again
        return False
    if work.definition.order_by is OrderBy.HANDLER:  # its events do not know their own keys
        return False
    is_idle = partition.unfinished == partition.snoozed
    if is_idle and partition.folded_to < work.round_end <= work.position_of(partition):
        return True  # the mark tells the leader that the next round of the pass may begin
    completions_max = max(1, work.buffer.limits.completed_ahead_max // 2)
    return not partition.is_folded and len(partition.completed_above) >= completions_max


def fold_of(work: HandlerWork, partition: PartitionWork) -> Fold:
    """Describe what the cluster has confirmed of a partition, without its completions."""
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
