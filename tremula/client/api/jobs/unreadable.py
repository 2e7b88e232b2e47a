"""Give back the leased jobs that a worker's grants do not cover, so that another one gets them."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from tremula.client.api.jobs.handle import log
from tremula.lazy_imports import trio

PAUSE_S: Final = 0.25  # in its fetching, so that it does not lease them again at once
ROUND_S: Final = 1.0  # it pauses at most once in this time, because it has jobs of its own
DELAY_MS_PER_JOB: Final = 10  # the more there are, the longer they must stay out of the way
WARNING_INTERVAL_S: Final = 60.0


class UnreadableJobs:
    """Those of one member of a queue."""

    def __init__(self, queue: str) -> None:
        self.pause_until = -inf
        self._queue = queue
        self._postponed = 0  # in this round
        self._warned_at: dict[str, float] = {}  # by action

    def give_back(self, unreadable: Sequence[Sequence[Any]]) -> int:
        """Take `[[id, missing action], ...]`, and return by how long to postpone them, in ms."""
        now = trio.current_time()
        for job_id, action in unreadable:
            if now >= self._warned_at.get(action, -inf) + WARNING_INTERVAL_S:
                self._warned_at[action] = now
                log.warning(
                    "this worker leaves job %d of queue %s to others, because it lacks a grant"
                    " %s for the event behind it. `cluster job show %s %d` names that event",
                    job_id, self._queue, action, self._queue, job_id,
                )  # fmt: skip
        if now >= self.pause_until + ROUND_S:
            self.pause_until, self._postponed = now + PAUSE_S, 0
            return 0
        self._postponed += len(unreadable)
        until_next_round_ms = round((self.pause_until + ROUND_S - now) * 1000)
        return until_next_round_ms + self._postponed * DELAY_MS_PER_JOB
