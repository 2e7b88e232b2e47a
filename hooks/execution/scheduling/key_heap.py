"""A priority queue of keys, which a key leaves by changing its state."""

from heapq import heapify, heappop, heappush
from typing import Final

from hooks.execution.events.partition import KeyQueue

_SWEPT_FROM: Final = 64  # entries


class KeyHeap:
    """Keys by rank, lowest first. Those with equal ranks keep their order."""

    def __init__(self) -> None:
        self._entries: list[tuple[int, int, int, KeyQueue]] = []  # rank, number, version, key
        self._pushed = 0
        self._size_max = _SWEPT_FROM

    def push(self, rank: int, key: KeyQueue) -> None:
        self._pushed += 1
        heappush(self._entries, (rank, self._pushed, key.version, key))
        if len(self._entries) > self._size_max:  # outdated entries may never reach the top
            self._entries = [
                (rank, number, version, key)
                for rank, number, version, key in self._entries
                if version == key.version
            ]
            heapify(self._entries)
            self._size_max = max(_SWEPT_FROM, 2 * len(self._entries))

    def first(self) -> KeyQueue | None:
        """Return the key with the lowest rank. Hot path."""
        while self._entries:
            _, _, version, key = self._entries[0]
            if version == key.version:
                return key
            heappop(self._entries)
        return None

    def first_rank(self) -> int | None:
        return self._entries[0][0] if self._entries and self.first() else None

    def pop(self) -> KeyQueue:
        """Remove the key that `first` or `first_rank` has just found."""
        return heappop(self._entries)[-1]
