"""Standard output and standard error that never block or fail.

Logging must not stop or delay a node. A pipe may have lost its reader or have a stalled one, and
the disk of a log file may be full. Output that cannot be written is buffered, up to a limit, and
retried. Beyond the limit it is dropped and counted.
"""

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

from cluster.core.system.findings import Finding
from cluster.core.system.terminal import protect_streams

WAITING_BYTES_MAX: Final = 1 << 20
RETRY_S: Final = 0.1
IDLE_RETRY_S: Final = 1.0  # while nothing is buffered; each write also retries the buffer
FINAL_FLUSH_S: Final = 1.0  # how long to wait for a slow reader at exit
_NUMBERS: Final = {"stdout": 1, "stderr": 2}
# a pipe accepts this many bytes whole, or reports that it is full
_PIECE_BYTES: Final = select.PIPE_BUF


class NonBlockingStream(io.RawIOBase):
    """A stream on a file descriptor whose writes never block."""

    def __init__(self, descriptor: int) -> None:
        self.lost = 0  # lines
        self.problem = ""  # why the last lines could not be written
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
        """Write the data now, buffer it, or count its lines as lost."""
        size = len(data)
        with self._lock:
            if self._waiting_bytes + size > WAITING_BYTES_MAX:
                self.lost += bytes(data).count(b"\n")
            else:
                self._waiting.append(memoryview(bytes(data)))
                self._waiting_bytes += size
            self._write_buffered()
        return size

    def write_pending(self) -> bool:
        """Write as much of the buffer as possible, and return whether it is empty."""
        with self._lock:
            self._write_buffered()
            return not self._waiting

    def is_drained(self) -> bool:
        """Return whether everything has been written and the reader is still there."""
        return not self._waiting and not any(
            event & select.POLLERR for _, event in self._poll.poll(0)
        )

    def _write_buffered(self) -> None:
        while self._waiting:
            piece = self._waiting[0]
            try:
                if not self._poll.poll(0):
                    self.problem = "its reader does not read"
                    return
                written = os.write(self._descriptor, piece[:_PIECE_BYTES])
            except BrokenPipeError:
                self.problem = "the reader closed the pipe"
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


class NonBlockingStreams:
    """The standard output and standard error of this process."""

    def __init__(self) -> None:
        """Replace `sys.stdout` and `sys.stderr`."""
        _fill_closed_descriptors()
        self._all: list[NonBlockingStream] = []
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            try:
                descriptor = _NUMBERS[name] if stream is None else stream.fileno()
            except OSError:
                continue  # it is captured within this process
            self._all.append(NonBlockingStream(descriptor))
            setattr(sys, name, _text(self._all[-1]))
        protect_streams()
        atexit.register(self.final_flush)

    @property
    def lost(self) -> int:
        """The number of lines that were never written."""
        return sum(each.lost for each in self._all)

    @property
    def problem(self) -> str:
        """The most recent reason for which output could not be written."""
        return next((each.problem for each in reversed(self._all) if each.problem), "")

    def findings(self) -> Iterator[Finding]:
        """Yield a `cluster doctor` warning if log lines were lost."""
        if self.lost:
            detail = f"{self.lost} lines of the log were lost: {self.problem}"
            yield Finding("log", "warning", detail, "Check the log's reader, or its disk.")

    async def run(self, report_lost: Callable[[int, str], None]) -> None:
        """Retry buffered output until cancelled, and report lost lines once the log works again."""
        reported, is_empty = 0, False
        while True:
            await trio.sleep(IDLE_RETRY_S if is_empty else RETRY_S)
            is_empty = self._write_buffered()
            if self.lost > reported and all(each.is_drained() for each in self._all[-1:]):  # stderr
                count, reported = self.lost - reported, self.lost
                report_lost(count, self.problem)

    def final_flush(self) -> None:
        """Wait briefly for buffered output to be written."""
        until = time.monotonic() + FINAL_FLUSH_S
        while not self._write_buffered() and time.monotonic() < until:
            time.sleep(RETRY_S / 10)

    def _write_buffered(self) -> bool:
        """Retry every stream, and return whether all buffers are empty."""
        return not [each for each in self._all if not each.write_pending()]


def _fill_closed_descriptors() -> None:
    """Open /dev/null for closed standard streams, or a database could get one of their descriptors
    and be printed into."""
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number


def _text(stream: NonBlockingStream) -> TextIO:
    """Wrap a stream like the interpreter's own unbuffered streams."""
    return io.TextIOWrapper(  # type: ignore[type-var]
        stream,
        encoding="utf-8",
        errors="backslashreplace",
        line_buffering=True,
        write_through=True,
    )
