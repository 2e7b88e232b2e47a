"""Collect a running job's output and progress, so that the cluster gets few reports."""

import threading
from math import inf
from typing import Final

from tremula.limits.events import JOB_LOG_BYTES_MAX
from tremula.values.encoding import keep_tail

REPORT_EVERY_S: Final = 1.0
"""The interval at which new output is appended to a job's log. Each append is a Raft entry."""

Report = tuple[int | None, str]
"""A percentage, and lines for the log."""


class ProgressBuffer:
    """The tail of the output that is not in the job's log yet. Thread-safe."""

    def __init__(self) -> None:
        self._text = ""
        self._percent: int | None = None
        self._lock = threading.RLock()
        self._taken_at = -inf

    def add(self, text: str, percent: int | None = None, /) -> None:
        """Add output, progress or both."""
        with self._lock:
            self._text = (self._text + text)[-JOB_LOG_BYTES_MAX:]
            if percent is not None:
                self._percent = percent

    def take_all(self) -> Report | None:
        """Remove everything, including an incomplete last line. Hot path."""
        with self._lock:
            if self._text and not self._text.endswith("\n"):
                self._text += "\n"
            return self._take_lines()

    def take_if_due(self, now: float) -> Report | None:
        """Remove the progress and the complete lines, unless that was done recently."""
        if now < self._taken_at + REPORT_EVERY_S:
            return None
        with self._lock:
            report = self._take_lines()
        if report is not None:
            self._taken_at = now
        return report

    def _take_lines(self) -> Report | None:
        lines, newline, self._text = self._text.rpartition("\n")
        percent, self._percent = self._percent, None
        if not newline and percent is None:
            return None
        return percent, keep_tail(lines + newline, JOB_LOG_BYTES_MAX)
