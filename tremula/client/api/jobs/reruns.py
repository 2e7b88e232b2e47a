"""Send the outcomes of jobs whose transactions have conflicted, ahead of a worker's other outcomes.

The node may hold those back until such a job has committed (docs/adr/0081).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tremula.client.api.groups.delivery import CLOSED, Waiter
from tremula.errors import ConnectionLost
from tremula.groups.lease import QueuedVerdict
from tremula.lazy_imports import trio

JOBS_MAX: Final = 1_000
"""The number of remembered jobs. Another worker may complete one, which this one does not learn."""


class Reruns:
    """The conflicted jobs of one worker."""

    def __init__(self) -> None:
        self.jobs: dict[int, None] = {}  # oldest first
        self.outcomes: list[QueuedVerdict[Waiter]] = []  # until their responses
        self._has_outcomes = trio.Event()

    def record_conflicts(self, job_ids: Iterable[int]) -> None:
        self.jobs.update(dict.fromkeys(job_ids))
        while len(self.jobs) > JOBS_MAX:
            del self.jobs[next(iter(self.jobs))]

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
        send: Callable[[QueuedVerdict[Waiter]], Awaitable[None]],
        on_flushed: Callable[[], None],
    ) -> None:
        """Send one outcome at a time, until cancelled."""
        while True:
            await self._has_outcomes.wait()
            while self.outcomes:
                await send(self.outcomes[0])
                del self.outcomes[0]
            self._has_outcomes = trio.Event()
            on_flushed()
