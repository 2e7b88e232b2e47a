"""Tell the cluster that a worker with `overlap` is alive, for as long as it holds jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from tremula.client.api.requesting import Requesting
from tremula.client.connection.call import is_permanent
from tremula.errors import TremulaError
from tremula.lazy_imports import trio
from tremula.limits.events import JOB_SILENCE_MS

if TYPE_CHECKING:
    from tremula.jobs.definition import Policy

INTERVAL_S: Final = JOB_SILENCE_MS / 3000
RETRY_S: Final = 10.0  # after a refusal


class Heartbeats:
    """The heartbeats of one queue member. The first of a session declares its functions."""

    def __init__(
        self,
        requesting: Requesting,
        queue: str,
        member: str,
        on_taken: Callable[[int, int], None],
    ) -> None:
        """`on_taken` gets the id and the token of each job that has gone to other workers."""
        self._requesting = requesting
        self._queue = queue
        self._member = member
        self._on_taken = on_taken
        self._functions: dict[str, bool] = {}  # empty if none has `overlap`
        self._declared: dict[str, bool] = {}  # what the cluster has
        self._retry_at = 0.0
        self._declaring = trio.Lock()

    @property
    def must_declare(self) -> bool:
        return self._functions != self._declared and self._retry_at <= trio.current_time()

    def set_functions(self, policies: Mapping[str | None, Policy]) -> None:
        functions = {name: each.overlap for name, each in policies.items() if name is not None}
        self._functions = functions if any(functions.values()) else {}

    def on_joined(self) -> None:
        self._declared, self._retry_at = {}, 0.0

    async def declare(self) -> None:
        """Send the functions if they have changed."""
        async with self._declaring:
            functions = self._functions
            if self.must_declare and await self._send(functions):
                self._declared = functions

    async def run(self, was_busy: Callable[[float], bool]) -> None:
        """`was_busy` returns whether the worker has held a job since a time."""
        sent_at = accepted_at = trio.current_time()
        while True:
            await trio.sleep_until(sent_at + INTERVAL_S)
            sent_at = trio.current_time()
            if self.must_declare:
                await self.declare()
            elif not (self._declared and was_busy(accepted_at)) or await self._send(None):
                accepted_at = sent_at

    async def _send(self, functions: dict[str, bool] | None) -> bool:
        arguments = [self._queue, self._member, functions]
        try:
            taken = await self._requesting.request("job.heartbeat", arguments)
        except TremulaError as error:
            if functions is not None and is_permanent(error):
                self._retry_at = trio.current_time() + RETRY_S
            return False
        for job_id, token in taken:
            self._on_taken(job_id, token)
        return True
