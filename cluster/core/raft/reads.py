"""Linearizable reads with ReadIndex (Raft thesis §6.4), without writing to the log.

A read is served once a quorum has responded to a round of append_entries that started after the
read arrived, and the local state has applied the commit index of that moment. All reads of one step
share a round. The leader confirms its own reads and those of its followers.
"""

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
        self.waiting: list[ReadDone] = []  # for the next round
        self._open: deque[_Round] = deque()

    def add(self, done: ReadDone) -> None:
        self.waiting.append(done)

    def open_round(self, commit_index: int) -> None:
        """Start a round for the new reads. The next append_entries carry its number."""
        self.number += 1
        self._open.append(_Round(self.number, commit_index, self.waiting))
        self.waiting = []

    def confirm(self, number: int) -> None:
        """Confirm all rounds up to `number`, which a quorum has echoed."""
        while self._open and self._open[0].number <= number:
            done = self._open.popleft()
            for waiter in done.waiters:
                waiter(done.commit_index)

    def fail(self) -> None:
        """Fail all open reads after a loss of leadership."""
        waiters = [w for r in self._open for w in r.waiters] + self.waiting
        self._open.clear()
        self.waiting = []
        for waiter in waiters:
            waiter(None)
