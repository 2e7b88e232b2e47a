"""Send a running job's output and progress to the cluster."""

from contextlib import suppress
from typing import Final

import trio

from tremula.client.jobs.handle import Job
from tremula.errors import TremulaError
from tremula.limits.events import JOB_LOG_BYTES_MAX

REPORT_EVERY_S: Final = 1.0
"""How often new output is appended to a job's log. Each append is a Raft entry."""


class ProgressReporter:
    """Buffers the tail of the output that is not in the job's log yet."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._text = ""
        self._percent: int | None = None

    def add(self, text: str, percent: int | None = None, /) -> None:
        """Add output, progress or both."""
        self._text = (self._text + text)[-JOB_LOG_BYTES_MAX:]
        if percent is not None:
            self._percent = percent

    async def run(self) -> None:
        """Send complete lines and progress periodically, until cancelled."""
        while True:
            await trio.sleep(REPORT_EVERY_S)
            lines, end, rest = self._text.rpartition("\n")
            self._text = rest
            await self._send(lines + end)

    async def flush(self) -> None:
        """Send everything that is buffered, after the job has ended."""
        text, self._text = self._text, ""
        await self._send(text)

    async def _send(self, text: str) -> None:
        percent, self._percent = self._percent, None
        if text or percent is not None:
            with suppress(TremulaError):  # a lost report must not hold up the job
                await self._job.progress(percent, text.removesuffix("\n"))
