"""Keep a redriven event from undoing a later one of its key that the handler has got.

Each event with a key is a *change* of that key. Suppose that "paid" becomes a dead letter, and the
handler then handles "refunded". To *redrive* (deliver again) the first event would undo the second,
so it counts as *superseded*.

`record` remembers each change that the handler has handled. `to_report` adds the relevant ones to
the next *checkpoint*, the write that commits the handler's progress, and the cluster then marks
older dead letters of those keys (`pubsub/group_state/failed_changes.py`). When a redrive arrives,
`check_redrive` looks for that mark, and for newer changes that this node has not committed yet.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.events.states import ItemState
from pubsub.group_state.failed_changes import SUPERSEDED_ERROR, FailedChange
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind

_SUPERSEDED: Final = Failed(
    SUPERSEDED_ERROR, kind=FailureKind.FILTER, final=True, never_blocks=True
)
_UNCOMMITTED: Final = (ItemState.FINISHED, ItemState.HELD)
HandledChange = tuple[int, str, int]
"""The revision of a delivery, its key, and the revision of the change itself."""


class KeyChanges:
    """The key changes that one handler has handled on this node, until they are checkpointed."""

    def __init__(self) -> None:
        # Looks up the change that the event at a revision redrives.
        self.find_redrive: Callable[[int], FailedChange | None] = lambda revision: None
        self._handled: dict[Item, HandledChange] = {}

    def record(self, items: Sequence[Item]) -> None:
        """Record a successful attempt. Hot path."""
        for item in items:
            if (change := _change_of(item)) is not None:
                self._handled[item] = change

    def forget_settled(self) -> None:
        """Drop the changes that are no longer waiting for a checkpoint."""
        handled = self._handled.items()
        self._handled = {item: change for item, change in handled if item.state in _UNCOMMITTED}

    def check_redrive(self, delivery: Delivery, queue: KeyQueue | None) -> Failed | None:
        """Return a failure that makes a superseded change a dead letter again, or None."""
        failed = self.find_redrive(delivery.revision)
        if failed is None or failed.is_forced:
            return None
        if failed.is_superseded:
            return _SUPERSEDED
        queued = self._newest_queued(queue, failed.key) if queue else ()
        for _, key, changed_at in chain(self._handled.values(), queued):
            if key == failed.key and changed_at > failed.original_revision:
                return _SUPERSEDED
        return None

    def _newest_queued(self, queue: KeyQueue, key: str) -> Iterator[HandledChange]:
        """Yield queued changes from the back, until none of the rest can be newer for this key."""
        for change in filter(None, map(_change_of, reversed(queue.events))):
            yield change
            revision, changed_key, _ = change
            redriven = self.find_redrive(revision) if changed_key == key else None
            if redriven is not None and not redriven.is_forced:  # it has passed `check_redrive`
                return

    def to_report(
        self, items: Sequence[Item], tracked_keys: Callable[[Iterable[str]], set[str]]
    ) -> dict[int, list[HandledChange]]:
        """Return the changes of a checkpoint that may supersede a dead letter, by partition.

        `tracked_keys` returns those of the given keys for which the cluster tracks a failed change.
        """
        if not self._handled:
            return {}
        succeeded = (item for item in items if item.error is None)  # a repeated one may have failed
        changes = {item: self._handled[item] for item in succeeded if item in self._handled}
        keys = tracked_keys({key for _, key, _ in changes.values()})
        # The checkpoint itself makes dead letters of failed events, and of rejected effects.
        failed = {item.key for item in items if item.error is not None}
        batched = {revision for item in items if item.effects for revision in item.others}
        reported: dict[int, list[HandledChange]] = {}
        for item, change in changes.items():
            _, key, _ = change
            if key in keys or item.key in failed:
                reported.setdefault(item.partition.number, []).append(change)
            if item.effects or item.revision in batched:
                keys.add(key)
        return reported


def _change_of(item: Item) -> HandledChange | None:
    """Return the key change that an unfinished event will deliver."""
    if item.delivery is None or item.failure is not None:
        return None
    event = item.delivery.event
    if event.key is None or item.delivery.is_change:  # a hook on keys has no dead letters
        return None
    return item.revision, event.key, event.revision
