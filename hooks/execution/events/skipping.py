"""Let a reader jump over what its partitions have completed. This module does no I/O."""

from collections.abc import Iterable
from itertools import dropwhile

from hooks.execution.events.partition import PartitionWork
from pubsub.group_state.inheritance import GroupPosition


def skip_completed(
    partitions: Iterable[PartitionWork], count: int, inherited: GroupPosition, position: int
) -> int | None:
    """Return a later position, up to which each reading partition has read or inherited all."""
    scanned = {each.number: each.scanned for each in partitions if each.reading}
    marks = (max(read, inherited.floor_of(number, count)) for number, read in scanned.items())
    target = min(marks, default=0)
    if target <= position:
        return None
    for revision in dropwhile(position.__ge__, inherited.waiting):  # they are in order
        if revision > min(target, scanned.get(inherited.waiting[revision] % count, target)):
            return min(target, revision - 1)
    return target
