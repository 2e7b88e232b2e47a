"""Send a running job's output and progress to the cluster."""

import threading
from contextlib import suppress
from math import inf
from typing import Final

import trio

from tremula.client.jobs.handle import Job
from tremula.errors import TremulaError
from tremula.limits.events import JOB_LOG_BYTES_MAX
from tremula.values.encoding import keep_tail

REPORT_EVERY_S: Final = 1.0
"""How often new output is appended to a job's log. Each append is a Raft entry."""


class ProgressReporter:
    """Buffers the tail of the output that is not in the job's log yet."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._text = ""
        self._percent: int | None = None
        self._lock = threading.RLock()
        self._sent_at = -inf

    def add(self, text: str, percent: int | None = None, /) -> None:
        """Add output, progress or both. Thread-safe."""
        with self._lock:
            self._text = (self._text + text)[-JOB_LOG_BYTES_MAX:]
            if percent is not None:
                self._percent = percent

    async def run(self) -> None:
        """Send complete lines and progress periodically, until cancelled."""
        while True:
            await trio.sleep(REPORT_EVERY_S)
            percent, text = self._take()
            lines, end, rest = text.rpartition("\n")
            self.add(rest)
            await self._send(percent, lines + end)

    async def flush(self) -> None:
        """Send everything that is buffered, after the job has ended."""
        await self._send(*self._take())

    def flush_nowait(self) -> None:
        """Start to send everything that is buffered. It arrives before a later outcome."""
        if self._text or self._percent is not None:
            self._sent_at = trio.current_time()
            self._job.report_nowait(*self._take())

    def flush_if_due(self, now: float) -> None:
        if now >= self._sent_at + REPORT_EVERY_S:
            self.flush_nowait()

    def _take(self) -> tuple[int | None, str]:
        with self._lock:
            taken = self._percent, keep_tail(self._text, JOB_LOG_BYTES_MAX)
            self._percent = None
            self._text = ""
        return taken

    async def _send(self, percent: int | None, text: str) -> None:
        if text or percent is not None:
            with suppress(TremulaError):  # a lost report must not hold up the job
                await self._job.progress(percent, text.removesuffix("\n"))
