"""What the handlers of one host process print and log, on its way into the log of the node.

It takes so many bytes a second; how many lines were left out is said when the second is over. The
process never waits for its lines to be read.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Final

import trio

from hooks.execution.attempt import Note
from hooks.limits import HookLimits
from hooks.ports import Log
from pubsub.encoding import shorten

_READ_BYTES: Final = 64 * 1024
_HEAD_BYTES: Final = 100  # of each line of a log: time, level, node, term and message


class Printed:
    """The lines of one host process."""

    def __init__(self, log: Log, host: str, limits: HookLimits, what: str = "handler") -> None:
        self._log = log
        self._what = what
        self._host = host
        self._line_bytes_max = limits.host_log_line_bytes_max
        self._second_bytes_max = limits.host_log_bytes_per_second_max
        self._second_ends = -inf
        self._bytes = 0  # in this second
        self._left_out = 0  # lines
        self._reading = trio.CancelScope()

    def write(self, level: str, message: str, fields: dict[str, object]) -> None:
        """A line that a handler wants in the log, unless there were too many."""
        size = len(message) + sum(len(str(value)) for value in fields.values())
        if self._has_room(size):
            write = {"debug": self._log.debug, "info": self._log.info, "error": self._log.error}
            write.get(level, self._log.warning)(message, **fields)

    async def follow(self, stream: trio.abc.ReceiveStream, ended: trio.Event) -> None:
        """Log what is printed, line by line; of a longer line the beginning."""
        longest = self._line_bytes_max + 1  # the extra byte shows that the line was cut
        line = b""
        while (data := await self._read(stream)) != b"":
            first, *others = data.split(b"\n")
            line = (line + first)[:longest]
            for next_line in others:
                self._take(line)
                line = next_line[:longest]
        self._take(line)
        self._tell()
        ended.set()

    async def _read(self, stream: trio.abc.ReceiveStream) -> bytes:
        """What comes next; meanwhile it is told what was left out."""
        while True:
            with trio.CancelScope() as self._reading:
                self._reading.deadline = self._second_ends if self._left_out else inf
                return bytes(await stream.receive_some(_READ_BYTES))
            self._tell()

    def _take(self, line: bytes) -> None:
        if line.strip() and self._has_room(len(line)):
            text = shorten(line.decode(errors="replace"), self._line_bytes_max)
            self._log.info(f"{self._what} printed", host=self._host, line=text)

    def _has_room(self, size: int) -> bool:
        now = trio.current_time()
        if now >= self._second_ends:
            self._tell()
            self._second_ends, self._bytes = now + 1.0, 0
        self._bytes += size + _HEAD_BYTES
        if self._bytes <= self._second_bytes_max:
            return True
        self._left_out += 1
        self._reading.deadline = self._second_ends
        return False

    def _tell(self) -> None:
        if self._left_out:
            count, self._left_out = self._left_out, 0
            problem = f"{self._what}s print too much"
            self._log.warning(problem, host=self._host, lines_left_out=count)


def line_of(message: str, fields: Mapping[str, object]) -> str:
    """What a handler logs, as the log of its job has it."""
    facts = [f" {name}={value}" for name, value in fields.items() if name != "handler"]
    return f"{message}{''.join(facts)}\n"


class JobLog:
    """The log of a handler that runs in the process of its node, and of its job."""

    def __init__(self, log: Log, note: Note) -> None:
        self._log = log
        self._note = note

    def debug(self, message: str, /, **fields: object) -> None:
        self._tell(self._log.debug, message, fields)

    def info(self, message: str, /, **fields: object) -> None:
        self._tell(self._log.info, message, fields)

    def warning(self, message: str, /, **fields: object) -> None:
        self._tell(self._log.warning, message, fields)

    def error(self, message: str, /, **fields: object) -> None:
        self._tell(self._log.error, message, fields)

    def _tell(self, write: Callable[..., None], message: str, fields: dict[str, object]) -> None:
        write(message, **fields)
        self._note(line_of(message, fields))
