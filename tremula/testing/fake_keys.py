"""The changes that a hook on keys gets in a `FakeCluster`.

Such a hook (`@hook(keys=PREFIX)`) first gets every existing key with its prefix, which is called a
*pass*, and then each write, delete and expiry. Each change carries the value that was delivered
before it, as `old`. A *resync* is a new pass.
"""

from typing import Final

from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED, READ_OLD, READ_UNKNOWN, RESET, KeyChange, Reason
from tremula.runtime.api.delivery import Delivery
from tremula.testing.fake_log import NO_TRACE, FakeLog
from tremula.testing.fake_store import DELETED, EXPIRED, WRITTEN

_REASONS: Final[dict[str, Reason]] = {WRITTEN: "written", DELETED: "deleted", EXPIRED: "expired"}


class FakeFeed:
    """Turns the log into the events of one hook, which keep the revisions of their changes."""

    def __init__(self, log: FakeLog, group: str) -> None:
        self.group = group
        self.pass_number = 0
        self.listed = 0  # the keys of that pass
        self.reads_old = False
        self.needs_resync: str | None = None  # why the hook's results may be wrong
        self.has_resync_warning = False
        self._log = log
        self._prefix = ""
        self._delivered: dict[str | None, tuple[int, bytes]] = {}  # revision and value, by key

    def start_pass(self, prefix: str, *, has_reset: bool) -> list[Delivery]:
        """Forget the previous values, and return the keys that exist."""
        self._prefix = prefix
        self._delivered.clear()
        self.pass_number += 1
        self.has_resync_warning = self.pass_number > 1 and not has_reset
        if has_reset or not self.reads_old:
            self.needs_resync = None
        newest = {str(each.key): each for each in self._log.events if self._covers(each)}
        existing = [each for _, each in sorted(newest.items()) if each.topic == WRITTEN]
        self.listed = len(existing)
        return [
            self._change(each._replace(correlation_id=None, causation_id=None, hops=0), "existing")
            for each in existing
        ]

    def reset(self) -> Delivery:
        """Return the event for one transaction of `on_reset`."""
        revision = self._log.next_revision(NO_TRACE)
        event = self._log.make_event(revision, RESET, None, (self.group, self._prefix), NO_TRACE)
        return Delivery(event, RESET, triggered=False, fact=revision)

    def note_reads(self, revision: int, key_flags: int) -> None:
        self.reads_old |= bool(key_flags & READ_OLD)
        if key_flags & READ_UNKNOWN:
            self.report(f"it read an unknown `old` in event {revision}")

    def report(self, reason: str) -> None:
        self.needs_resync = self.needs_resync or reason

    def change_of(self, event: Event) -> Delivery | None:
        return self._change(event, _REASONS[event.topic]) if self._covers(event) else None

    def _covers(self, event: Event) -> bool:
        return event.topic in _REASONS and str(event.key).startswith(self._prefix)

    def _change(self, event: Event, reason: Reason) -> Delivery:
        old_revision, old = self._delivered.pop(event.key, (0, None))
        if event.value is not None:
            self._delivered[event.key] = (event.revision, event.value)
        change = KeyChange(
            self.group, event.revision, reason, event.value, old_revision, old, failures=0
        )
        event = event._replace(topic=KEY_CHANGED, data=tuple(change))
        return Delivery(event, KEY_CHANGED, triggered=False, fact=event.revision)


def change_in(delivery: Delivery) -> KeyChange:
    return KeyChange.of(delivery.event.data)


def with_old(delivery: Delivery, revision: int, value: bytes | None) -> Delivery:
    """Return a change with another previous value."""
    change = change_in(delivery)._replace(old_revision=revision, old_value=value)
    return delivery._replace(event=delivery.event._replace(data=tuple(change)))
