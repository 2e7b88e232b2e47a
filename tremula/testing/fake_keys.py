"""The changes that a hook on keys gets in a `FakeCluster`.

Such a hook (`@hook(keys=PREFIX)`) first gets every existing key with its prefix, which is called a
*pass*, and then each write, delete and expiry. Each change carries the value that was delivered
before it, as `old`. A *resync* is a new pass.
"""

from typing import Final

from tremula.events.event import Event
from tremula.events.key_changes import (
    KEY_CHANGED,
    READ_OLD,
    READ_UNKNOWN,
    RESET,
    RESYNCED_WITHOUT_RESET,
    KeyChange,
    Reason,
)
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Succeeded
from tremula.testing.fake_log import NO_TRACE, FakeLog
from tremula.testing.fake_store import DELETED, EXPIRED, WRITTEN
from tremula.values.read_sets import accumulated_keys

_REASONS: Final[dict[str, Reason]] = {WRITTEN: "written", DELETED: "deleted", EXPIRED: "expired"}


class FakeFeed:
    """Turns the log into the events of one hook, which keep the revisions of their changes."""

    def __init__(self, log: FakeLog, group: str) -> None:
        self.group = group
        self.pass_number = 0
        self.listed = 0  # the keys of that pass
        self.reads_old = False
        self.needs_resync: str | None = None  # why the hook's results may be wrong
        self._is_unchecked_repetition = False  # a later pass without on_reset or a dismissal
        self._log = log
        self._prefix = ""
        self._delivered: dict[str | None, tuple[int, bytes]] = {}  # revision and value, by key

    def start_pass(self, prefix: str, *, has_reset: bool) -> list[Delivery]:
        """Forget the previous values, and return the keys that exist."""
        self._prefix = prefix
        self._delivered.clear()
        self.pass_number += 1
        self._is_unchecked_repetition = self.pass_number > 1 and not has_reset
        if self.reads_old and not has_reset:
            self.report(RESYNCED_WITHOUT_RESET)
        elif has_reset or self.needs_resync != RESYNCED_WITHOUT_RESET:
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

    def note_success(self, delivery: Delivery, outcome: Succeeded) -> None:
        """Report the hook if what it has read or written may make its results wrong."""
        self.reads_old |= bool(outcome.key_flags & READ_OLD)
        if outcome.key_flags & READ_UNKNOWN:
            self.report(f"it read an unknown `old` in event {delivery.revision}")
        is_existing = delivery.is_change and change_in(delivery).reason == "existing"
        if self._is_unchecked_repetition and is_existing:
            accumulated = accumulated_keys(outcome.effects) - {delivery.order_key}
            if accumulated or outcome.key_flags & READ_OLD:
                self.report(RESYNCED_WITHOUT_RESET)

    def report(self, reason: str) -> None:
        if self.needs_resync in (None, RESYNCED_WITHOUT_RESET):
            self.needs_resync = reason

    def dismiss(self) -> bool:
        """Clear the report, and return whether there was one."""
        if self.needs_resync is None:
            return False
        self.needs_resync = None
        self._is_unchecked_repetition = False
        return True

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
