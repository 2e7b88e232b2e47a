"""The failing keys of one partition, of which only the revisions are in memory. No I/O.

`work/shelving.py` decides which keys go here, and when they return.
"""

from heapq import heappop, heappush
from typing import NamedTuple

from pubsub.group_state.inheritance import slot_of
from tremula.jobs.backoff import STUCK_FAILURES


class ShelvedKey(NamedTuple):
    """A key that waits for the next attempt at its first event."""

    due_ms: int
    name: str
    attempt: int
    revisions: tuple[int, ...]

    @property
    def is_stuck(self) -> bool:
        return self.attempt > STUCK_FAILURES


class Shelf:
    """Its events are unfinished, and hold the floor like those in a `KeyQueue`."""

    __slots__ = ("_by_due", "_oldest", "keys", "slots", "stuck")

    def __init__(self) -> None:
        self.keys: dict[str, ShelvedKey] = {}
        self.slots: dict[int, int] = {}  # by revision, as a fold lists them
        self.stuck = 0  # how many keys are
        self._by_due: list[ShelvedKey] = []  # a heap, with outdated entries
        self._oldest: int | None = None  # cached

    def add(self, key: ShelvedKey) -> None:
        self.keys[key.name] = key
        self.slots.update(dict.fromkeys(key.revisions, slot_of(key.name)))
        self.stuck += key.is_stuck
        heappush(self._by_due, key)
        if len(self._by_due) > 2 * len(self.keys):
            self._by_due = sorted(self.keys.values())
        if self._oldest is not None:
            self._oldest = min(self._oldest, *key.revisions)

    def remove(self, name: str) -> ShelvedKey:
        key = self.keys.pop(name)
        for revision in key.revisions:
            del self.slots[revision]
        self.stuck -= key.is_stuck
        if self._oldest in key.revisions:
            self._oldest = None
        return key

    def next_due(self) -> ShelvedKey | None:
        """Return the key whose wait ends first."""
        while self._by_due and self.keys.get(self._by_due[0].name) is not self._by_due[0]:
            heappop(self._by_due)
        return self._by_due[0] if self._by_due else None

    def end_waits(self) -> None:
        self.keys = {name: key._replace(due_ms=0) for name, key in self.keys.items()}
        self._by_due = sorted(self.keys.values())

    def oldest(self) -> int:
        """Return the lowest revision. The shelf must not be empty."""
        if self._oldest is None:
            self._oldest = min(self.slots)
        return self._oldest
