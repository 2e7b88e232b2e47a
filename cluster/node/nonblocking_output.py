"""Standard output and standard error of a node: written as far as they can be.

Nothing that a node says may end it or hold it up. A pipe may have no reader any more, or one that
does not read; the disk under a log file may be full. What cannot be written now waits, up to a
bound, and is tried again; what comes after that is lost and counted.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, TextIO

import trio

from cluster.findings import Finding
from cluster.terminal import protect_streams

WAITING_BYTES_MAX: Final = 1 << 20
RETRY_S: Final = 0.1
LAST_WORDS_S: Final = 1.0  # for a reader that is slow, when the process ends
_NUMBERS: Final = {"stdout": 1, "stderr": 2}
_PIECE_BYTES: Final = select.PIPE_BUF  # of these a pipe takes all or says that it is full


class Outlet(io.RawIOBase):
    """A file descriptor that takes everything at once."""

    def __init__(self, descriptor: int) -> None:
        self.lost = 0  # lines
        self.problem = ""  # that kept the last ones from being written
        self._descriptor = descriptor
        self._waiting: deque[memoryview] = deque()
        self._waiting_bytes = 0
        self._lock = threading.Lock()  # a library may print from any thread
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:  # type: ignore[override]
        """Write it now, or later, or count its lines as lost."""
        size = len(data)
        with self._lock:
            if self._waiting_bytes + size > WAITING_BYTES_MAX:
                self.lost += bytes(data).count(b"\n")
            else:
                self._waiting.append(memoryview(bytes(data)))
                self._waiting_bytes += size
            self._go_on()
        return size

    def go_on(self) -> bool:
        """Write what waits, as far as possible; returns whether nothing waits any more."""
        with self._lock:
            self._go_on()
            return not self._waiting

    def is_read(self) -> bool:
        """Whether everything was written and somebody is there for more."""
        return not self._waiting and not any(
            event & select.POLLERR for _, event in self._poll.poll(0)
        )

    def _go_on(self) -> None:
        while self._waiting:
            piece = self._waiting[0]
            try:
                if not self._poll.poll(0):
                    self.problem = "its reader does not read"
                    return
                written = os.write(self._descriptor, piece[:_PIECE_BYTES])
            except BrokenPipeError:
                self.problem = "its reader has gone"
                self.lost += sum(bytes(each).count(b"\n") for each in self._waiting)
                self._waiting.clear()
                self._waiting_bytes = 0
                return
            except OSError as error:
                self.problem = error.strerror or str(error)
                return
            self._waiting_bytes -= written
            if written < len(piece):
                self._waiting[0] = piece[written:]
            else:
                self._waiting.popleft()


class Outlets:
    """Both of a process, for everything that prints."""

    def __init__(self) -> None:
        """Take the place of `sys.stdout` and `sys.stderr`."""
        _open_closed()
        self._all: list[Outlet] = []
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            try:
                descriptor = _NUMBERS[name] if stream is None else stream.fileno()
            except OSError:
                continue  # somebody in this process reads it
            self._all.append(Outlet(descriptor))
            setattr(sys, name, _text(self._all[-1]))
        protect_streams()
        atexit.register(self.end)

    @property
    def lost(self) -> int:
        """Lines that were never written."""
        return sum(each.lost for each in self._all)

    @property
    def problem(self) -> str:
        """What is, or was last, in the way."""
        return next((each.problem for each in reversed(self._all) if each.problem), "")

    def findings(self) -> Iterator[Finding]:
        """Whether the log is whole, for `cluster doctor`."""
        if self.lost:
            detail = f"{self.lost} lines of the log were lost: {self.problem}"
            yield Finding("log", "warning", detail, "Look at what reads or stores the node's log.")

    async def run(self, tell_lost: Callable[[int, str], None]) -> None:
        """Try again what waits, and tell of what was lost once there is room to say it."""
        told = 0
        while True:
            await trio.sleep(RETRY_S)
            self._go_on()
            if self.lost > told and all(each.is_read() for each in self._all[-1:]):  # the log's
                count, told = self.lost - told, self.lost
                tell_lost(count, self.problem)

    def end(self) -> None:
        """Give what waits a last chance."""
        until = time.monotonic() + LAST_WORDS_S
        while not self._go_on() and time.monotonic() < until:
            time.sleep(RETRY_S / 10)

    def _go_on(self) -> bool:
        """Whether nothing waits any more; each is tried, whatever the other says."""
        return not [each for each in self._all if not each.go_on()]


def _open_closed() -> None:
    """A database that got the number of a closed standard stream would be printed into."""
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number


def _text(outlet: Outlet) -> TextIO:
    """As the interpreter's own unbuffered streams."""
    return io.TextIOWrapper(  # type: ignore[type-var]
        outlet,
        encoding="utf-8",
        errors="backslashreplace",
        line_buffering=True,
        write_through=True,
    )
