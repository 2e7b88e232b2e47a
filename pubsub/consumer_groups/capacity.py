"""Return the events of a checkpoint whose outcomes do not fit, instead of rejecting all of it.

An outcome may need a dead letter, of which a group has a limited number, or exceed the sender's
quota. It then stays uncompleted like a conflict, with the later events of its key. For that, the
checkpoint has *orders*: chains (`conflicts.py`) that list every event, not only transactions.
"""

from collections.abc import Container, Iterator, Sequence
from typing import Final

from pubsub.apply import Apply
from pubsub.consumer_groups.conflicts import Conflicts
from pubsub.consumer_groups.guarded_failures import needs_dead_letter
from pubsub.group_state.group_tables import Group
from tremula.values.rejection import Rejection

SINCE: Final = 15  # entry version
DEAD_LETTERS_FULL: Final = "dead_letters_full"
QUOTA_EXCEEDED: Final = "quota_exceeded"
CODES: Final = (DEAD_LETTERS_FULL, QUOTA_EXCEEDED)


def dead_letters_full(group: Group) -> Rejection:
    detail = f'group "{group.name}" holds {group.dead_held} dead letters'
    return Rejection("dead_letters_full", detail)


class Capacity:
    """Gives the free dead letters to the events of one checkpoint, in the order of each key."""

    def __init__(
        self, apply: Apply, group: Group, orders: Conflicts, failed: Container[int], free: int
    ) -> None:
        """`failed` has the new dead letters that the checkpoint lists."""
        self._apply = apply
        self._group = group
        self._orders = orders
        self._failed = failed
        self._free = free
        self._unvisited: dict[int, Iterator[int]] = {}  # the rest of each order, by its first event

    def admit_before(self, revision: int) -> None:
        """Accept or return the failed events of a key, up to this event."""
        partition, order, _ = self._orders.positions[revision]
        for each in self._unvisited.setdefault(order[0], iter(order)):
            if each in self._failed and each not in self._orders.undone.get(partition, ()):
                self._take([each])
            if each == revision:
                break

    def admit_rest(self) -> None:
        """Accept or return the failed events that no effects follow."""
        for revision, (_, order, _) in self._orders.positions.items():
            if revision == order[-1]:
                self.admit_before(revision)

    def returns(self, revisions: Sequence[int], rejection: Rejection) -> bool:
        """Undo an event or a batch whose effects were rejected, unless it can fail for good."""
        if rejection.code == QUOTA_EXCEEDED:
            self._orders.undo(revisions[0], rejection)
            return True
        return not self._take(revisions)

    def _take(self, revisions: Sequence[int]) -> bool:
        if not needs_dead_letter(self._apply, self._group, revisions[0]):
            return True
        if len(revisions) > self._free:
            self._orders.undo(revisions[0], dead_letters_full(self._group))
            return False
        self._free -= len(revisions)
        return True
