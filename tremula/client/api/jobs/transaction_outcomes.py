"""Send the outcomes of jobs that are transactions apart from a worker's other outcomes.

The node may hold those back until a transaction has committed (docs/adr/0081).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

from tremula.client.api.groups.delivery import CLOSED, Waiter
from tremula.errors import ConnectionLost
from tremula.groups.lease import QueuedVerdict, first_batch
from tremula.lazy_imports import trio


class TransactionOutcomes:
    """The unconfirmed transactions of one worker."""

    def __init__(self) -> None:
        self.outcomes: deque[QueuedVerdict[Waiter]] = deque()  # until their responses
        self._has_outcomes = trio.Event()

    def add(self, outcome: QueuedVerdict[Waiter]) -> None:
        self.outcomes.append(outcome)
        self._has_outcomes.set()

    def abandon(self) -> None:
        """Tell the callers that wait for an outcome that it is unknown."""
        for _, _, waiter in self.outcomes:
            if waiter is not None:
                waiter.resolve(ConnectionLost(CLOSED))

    async def run(
        self,
        send: Callable[[list[QueuedVerdict[Waiter]]], Awaitable[None]],
        on_flushed: Callable[[], None],
    ) -> None:
        """Send one batch at a time, until cancelled."""
        while True:
            await self._has_outcomes.wait()
            while self.outcomes:
                batch = first_batch(self.outcomes)
                await send(batch)
                for _ in batch:
                    self.outcomes.popleft()
            self._has_outcomes = trio.Event()
            on_flushed()
