"""The changes that a hook on keys gets in a `FakeCluster`."""

from collections.abc import Sequence
from typing import Final

from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED, KeyChange, Reason
from tremula.runtime.api.delivery import Delivery
from tremula.testing.fake_store import DELETED, EXPIRED, WRITTEN

_REASONS: Final[dict[str, Reason]] = {WRITTEN: "written", DELETED: "deleted", EXPIRED: "expired"}


class FakeFeed:
    """Turns the log into the events of one hook, which keep the revisions of their changes."""

    def __init__(self, prefix: str, group: str) -> None:
        self._prefix = prefix
        self._group = group
        self._delivered: dict[str | None, tuple[int, bytes]] = {}  # revision and value, by key

    def existing(self, log: Sequence[Event]) -> list[Delivery]:
        """Return a pass over the keys that exist at the end of the log."""
        newest = {str(each.key): each for each in log if self._covers(each)}
        return [
            self._change(each._replace(correlation_id=None, causation_id=None, hops=0), "existing")
            for _, each in sorted(newest.items())
            if each.topic == WRITTEN
        ]

    def change_of(self, event: Event) -> Delivery | None:
        return self._change(event, _REASONS[event.topic]) if self._covers(event) else None

    def _covers(self, event: Event) -> bool:
        return event.topic in _REASONS and str(event.key).startswith(self._prefix)

    def _change(self, event: Event, reason: Reason) -> Delivery:
        old = self._delivered.pop(event.key, (0, None))
        if event.value is not None:
            self._delivered[event.key] = (event.revision, event.value)
        change = KeyChange(self._group, event.revision, reason, event.value, *old, failures=0)
        event = event._replace(topic=KEY_CHANGED, data=tuple(change))
        return Delivery(event, KEY_CHANGED, triggered=False, fact=event.revision)


def superseding(newer: Delivery, failed: Delivery) -> Delivery:
    """Return a change with the previous value of the one that it replaces."""
    first = KeyChange.of(failed.event.data)
    change = KeyChange.of(newer.event.data)
    change = change._replace(old_revision=first.old_revision, old_value=first.old_value)
    return newer._replace(event=newer.event._replace(data=tuple(change)))
