"""Renew a worker's leases from a thread while a function blocks the client's event loop.

The thread has its own connection, which it opens only while the loop is blocked. It cannot run
while a function holds the GIL or the process is suspended. It then logs why jobs were lost.

At each check the thread schedules a callback on the loop. If that has not run by the next check,
the loop is blocked.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol

from tremula.client.api.jobs.handle import log
from tremula.client.api.requesting import Requesting
from tremula.errors import TremulaError
from tremula.lazy_imports import trio
from tremula.values.units import format_duration

CHECKS_PER_LEASE: Final = 16
"""The loop renews a lease when half of it is left. The thread takes over two checks later."""
CHECK_INTERVAL_S_MAX: Final = 0.5  # the queue's lease may be shortened at any time


class Leaseholder(Protocol):
    """A worker, as seen from another thread."""

    @property
    def lease_s(self) -> float:
        """The duration of a lease."""

    def now(self) -> float:
        """Return the time on the client's clock."""

    def was_busy(self, since: float) -> bool:
        """Return whether it has held a job at any time since then."""

    async def renew_through(self, client: Requesting, blocked_s: float) -> None:
        """Renew its session, and the leases of the jobs whose timeout is longer than the block."""


class JobLeaseKeeper:
    """The thread that watches one worker."""

    def __init__(
        self,
        worker: Leaseholder,
        queue: str,
        connect: Callable[[], AbstractAsyncContextManager[Requesting]],
    ) -> None:
        self._worker = worker
        self._queue = queue
        self._connect = connect
        self._token = trio.lowlevel.current_trio_token()
        self._stopped = threading.Event()
        self._loop_ran = threading.Event()
        self._loop_ran.set()

    async def run(self) -> None:
        """Run the thread until cancelled."""
        threading.Thread(target=self._watch, name="tremula-leases", daemon=True).start()
        try:
            await trio.sleep_forever()
        finally:
            self._stopped.set()
            self._loop_ran.set()

    @property
    def _interval_s(self) -> float:
        return min(self._worker.lease_s / CHECKS_PER_LEASE, CHECK_INTERVAL_S_MAX)

    def _watch(self) -> None:
        worker = self._worker
        checked_at = worker.now()
        while not self._stopped.wait(self._interval_s):
            previous, checked_at = checked_at, worker.now()
            if not worker.was_busy(previous):
                continue
            if checked_at - previous > worker.lease_s / 2:
                self._log_stall(checked_at - previous)
            elif not self._loop_ran.is_set():
                trio.run(self._renew_while_blocked)
                checked_at = worker.now()
            self._loop_ran.clear()
            try:
                self._token.run_sync_soon(self._loop_ran.set)
            except trio.RunFinishedError:
                return  # The client is closed.

    async def _renew_while_blocked(self) -> None:
        worker = self._worker
        blocked_at = worker.now()
        async with self._connect() as client:
            while not self._loop_ran.is_set():
                started_at = worker.now()
                try:
                    await worker.renew_through(client, started_at - blocked_at)
                except TremulaError as error:
                    log.warning(
                        "a function blocks the event loop of the worker for queue %s, and its "
                        "leases could not be renewed: %s", self._queue, error,
                    )  # fmt: skip
                    started_at = worker.now()  # a timeout is not a stall
                self._loop_ran.wait(4 * self._interval_s)  # this thread has nothing else to do
                if (took_s := worker.now() - started_at) > worker.lease_s * 3 / 4:
                    self._log_stall(took_s)

    def _log_stall(self, stall_s: float) -> None:
        queue = self._queue
        log.warning(
            "the worker for queue %s could not renew its leases for %.1f s, because its process "
            "was suspended, or code in it held the GIL. Jobs are lost and run again if that "
            "outlasts the queue's `lease` of %s. To allow for such pauses, raise the "
            "setting: cluster queue set %s --lease %s",
            queue, stall_s, format_duration(round(self._worker.lease_s * 1000)),
            queue, format_duration(round(stall_s * 3 + 0.5) * 1000),
        )  # fmt: skip
