"""Give back the leased jobs that a worker's grants do not cover, so that another one gets them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from tremula.client.api.jobs.handle import log
from tremula.client.api.requesting import Requesting
from tremula.errors import TremulaError
from tremula.lazy_imports import trio
from tremula.limits.events import GIVEN_BACK_MAX

PAUSE_S: Final = 0.25  # the member stops fetching, so that it does not lease them again
ROUND_S: Final = 1.0  # it pauses at most once in this time, because it has jobs of its own
DELAY_MS_PER_JOB: Final = 10  # the more there are, the longer they must stay out of the way
WARNING_INTERVAL_S: Final = 60.0


class UnreadableJobs:
    """The jobs that one queue member cannot read."""

    def __init__(self, requesting: Requesting, queue: str, member: str) -> None:
        self.pause_until = -inf
        self._requesting = requesting
        self._queue = queue
        self._member = member
        self._postponed = 0  # in this round
        self._warned_at: dict[str, float] = {}  # by action

    async def give_back(self, token: int, unreadable: Sequence[Sequence[Any]]) -> None:
        """Take `[[id, missing action], ...]`. If this fails, the jobs wait for their lease."""
        self._warn(unreadable)
        delay_ms = self._next_delay_ms(len(unreadable))
        job_ids = [job_id for job_id, _ in unreadable]
        for first in range(0, len(job_ids), GIVEN_BACK_MAX):
            part = job_ids[first : first + GIVEN_BACK_MAX]
            arguments = [self._queue, self._member, token, part, delay_ms]
            with suppress(TremulaError):
                await self._requesting.request("job.give_back", arguments)

    def _warn(self, unreadable: Sequence[Sequence[Any]]) -> None:
        now = trio.current_time()
        for job_id, action in unreadable:
            if now >= self._warned_at.get(action, -inf) + WARNING_INTERVAL_S:
                self._warned_at[action] = now
                log.warning(
                    "this worker leaves job %d of queue %s to others, because it lacks a grant"
                    " %s for the event behind it. `cluster job show %s %d` names that event",
                    job_id, self._queue, action, self._queue, job_id,
                )  # fmt: skip

    def _next_delay_ms(self, count: int) -> int:
        now = trio.current_time()
        if now >= self.pause_until + ROUND_S:
            self.pause_until, self._postponed = now + PAUSE_S, 0
            return 0
        self._postponed += count
        until_next_round_ms = round((self.pause_until + ROUND_S - now) * 1000)
        return until_next_round_ms + self._postponed * DELAY_MS_PER_JOB
