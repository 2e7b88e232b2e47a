"""Forward the output and log lines of a handler host to the node's log.

Output is limited to a number of bytes per second, and the count of dropped lines is logged at the
end of each second. The host process never blocks on its output.
"""

from collections.abc import Callable
from functools import partialmethod
from math import inf
from typing import Final

import trio

from hooks.attempts.attempt import JobOutput
from hooks.limits import HookLimits
from tremula.runtime.api.context import Log
from tremula.runtime.calls.logs import format_line
from tremula.values.encoding import shorten

_READ_BYTES: Final = 64 * 1024
_LINE_OVERHEAD_BYTES: Final = 100  # overhead per log line: time, level, node, term and message


class OutputForwarder:
    """The rate-limited output of one host process."""

    def __init__(
        self,
        log: Log,
        host: str,
        limits: HookLimits,
        what: str = "handler",
        split_level: Callable[[str], tuple[str, str]] = lambda line: ("info", line),
    ) -> None:
        """`split_level` returns the level and the text of a printed line."""
        self._log = log
        self._split_level = split_level
        self._what = what
        self._host = host
        self._line_bytes_max = limits.host_log_line_bytes_max
        self._second_bytes_max = limits.host_log_bytes_per_second_max
        self._second_ends = -inf
        self._bytes = 0  # in the current second
        self._dropped = 0  # dropped lines
        self._reading = trio.CancelScope()

    def write(self, level: str, message: str, fields: dict[str, object]) -> None:
        """Log a handler's line, unless the rate limit is exceeded."""
        size = len(message) + sum(len(str(value)) for value in fields.values())
        if self._admit(size):
            self._writer(level)(message, **fields)

    def _writer(self, level: str) -> Callable[..., None]:
        writers = {"debug": self._log.debug, "info": self._log.info, "error": self._log.error}
        return writers.get(level, self._log.warning)

    async def forward(self, stream: trio.abc.ReceiveStream, ended: trio.Event) -> None:
        """Log the printed output line by line, truncating long lines."""
        longest = self._line_bytes_max + 1  # the extra byte shows that the line was cut
        line = b""
        while (data := await self._read(stream)) != b"":
            first, *others = data.split(b"\n")
            line = (line + first)[:longest]
            for next_line in others:
                self._log_line(line)
                line = next_line[:longest]
        self._log_line(line)
        self._report_dropped()
        ended.set()

    async def _read(self, stream: trio.abc.ReceiveStream) -> bytes:
        """Read the next chunk. While waiting, report dropped lines when the second ends."""
        while True:
            with trio.CancelScope() as self._reading:
                self._reading.deadline = self._second_ends if self._dropped else inf
                return bytes(await stream.receive_some(_READ_BYTES))
            self._report_dropped()

    def _log_line(self, line: bytes) -> None:
        if line.strip() and self._admit(len(line)):
            text = shorten(line.decode(errors="replace"), self._line_bytes_max)
            level, text = self._split_level(text)
            self._writer(level)(f"{self._what} printed", host=self._host, line=text)

    def _admit(self, size: int) -> bool:
        now = trio.current_time()
        if now >= self._second_ends:
            self._report_dropped()
            self._second_ends, self._bytes = now + 1.0, 0
        self._bytes += size + _LINE_OVERHEAD_BYTES
        if self._bytes <= self._second_bytes_max:
            return True
        self._dropped += 1
        self._reading.deadline = self._second_ends
        return False

    def _report_dropped(self) -> None:
        if self._dropped:
            count, self._dropped = self._dropped, 0
            problem = f"{self._what}s print too much"
            self._log.warning(problem, host=self._host, lines_left_out=count)


class JobLog:
    """A logger for an in-process handler that writes to both the node's log and the job's."""

    def __init__(self, log: Log, job_output: JobOutput) -> None:
        self._log = log
        self._job_output = job_output

    def _write(self, level: str, message: str, /, **fields: object) -> None:
        getattr(self._log, level)(message, **fields)
        self._job_output(format_line(message, fields))

    debug = partialmethod(_write, "debug")
    info = partialmethod(_write, "info")
    warning = partialmethod(_write, "warning")
    error = partialmethod(_write, "error")
