"""Linearizable reads with ReadIndex (Raft thesis §6.4), without writing to the log.

A read is served once a quorum has responded to a round of append_entries that started after the
read arrived, and the local state has applied the commit index of that moment. All reads of one tick
share a round. The leader confirms its own reads and those of its followers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

ReadDone = Callable[[int | None], None]
"""Called with the index to wait for, or None when leadership was lost first."""


class _Round(NamedTuple):
    number: int
    commit_index: int
    waiters: list[ReadDone]


class ReadRounds:
    """The leader's open rounds, oldest first."""

    def __init__(self) -> None:
        self.number = 0
        self.sent = 0  # the newest round sent in append_entries
        self.confirmed = 0  # the newest round that a quorum has echoed
        self._arrived: list[ReadDone] = []
        self._open: deque[_Round] = deque()

    def add(self, done: ReadDone) -> None:
        self._arrived.append(done)

    @property
    def waiting(self) -> bool:
        return bool(self._arrived)

    def open_round(self, commit_index: int) -> None:
        """Start a round for the new reads. The next append_entries carry its number."""
        self.number += 1
        self._open.append(_Round(self.number, commit_index, self._arrived))
        self._arrived = []

    def confirm(self, number: int) -> None:
        """Confirm all rounds up to `number`, which a quorum has echoed."""
        self.confirmed = max(self.confirmed, number)
        while self._open and self._open[0].number <= number:
            done = self._open.popleft()
            for waiter in done.waiters:
                waiter(done.commit_index)

    def fail(self) -> None:
        """Fail all open reads after a loss of leadership."""
        waiters = [w for r in self._open for w in r.waiters] + self._arrived
        self._open.clear()
        self._arrived = []
        for waiter in waiters:
            waiter(None)
