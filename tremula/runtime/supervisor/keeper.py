"""The supervisor's side of a keeper; `keeper_main` describes their messages.

A keeper is the small parent of a runner, which is a process for user code. It kills the runner and
its descendants on request, or when a job's lease ends without a renewal. It sends lines like
"started PID" and "exited STATUS", which `_reports` keeps by their first word.
"""

import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

import trio

from tremula.runtime.processes import process_tree
from tremula.runtime.runner.protocol import READ_BYTES


class KeeperLink:
    """The socket to one keeper. Times are on trio's clock."""

    def __init__(self, connection: socket.socket, on_report: Callable[[], None]) -> None:
        self.lease_until = inf
        self.is_ending = False  # the runner has exited, or is being killed for its lease
        self.to_monotonic = time.monotonic() - trio.current_time()
        self._socket = connection
        self._on_report = on_report
        self._reports: dict[bytes, int] = {}
        self._rest = b""  # of an incomplete line

    @property
    def pid(self) -> int | None:
        """The runner's process id, while it lives."""
        return None if b"exited" in self._reports else self._reports.get(b"started")

    @property
    def status(self) -> int:
        """The runner's exit status. If its keeper is killed, so is the runner."""
        return self._reports.get(b"exited", -signal.SIGKILL)

    @property
    def is_confirmed(self) -> bool:
        """Whether the template has received the request for this keeper."""
        return bool(self._reports)

    @property
    def has_expired(self) -> bool:
        return b"expired" in self._reports

    def set_lease(self, until: float) -> None:
        """Have the processes killed at this time, unless it is changed before."""
        if until != self.lease_until:
            self.lease_until = until
            self._send("lease", until, until)

    def stop(self, kill_at: float = -inf) -> None:
        """Have the processes terminated now, and killed at this time."""
        self._send("stop", kill_at)

    async def wait_ended(self) -> None:
        """Wait until the runner and its descendants are gone. A cancellation kills them."""
        with self._socket:
            try:
                await self._read_reports()
            except trio.Cancelled:
                self.stop()
                with trio.move_on_after(process_tree.KILL_WAIT_S, shield=True):
                    await self._read_reports()
                raise
        self.is_ending = True
        if b"ended" not in self._reports:
            await self._kill_session()

    def has_ended(self) -> bool:
        """Return whether the runner has exited, without waiting. This is for a spare."""
        with suppress(BlockingIOError):
            while self._receive():
                pass
            return True
        return self.is_ending

    def close(self) -> None:
        self._socket.close()

    async def wait_confirmed(self) -> None:
        """Wait until the template has received the request for this keeper, or has exited."""
        if not self.is_confirmed:
            await trio.lowlevel.wait_readable(self._socket)
            self._receive()

    async def _read_reports(self) -> None:
        while b"ended" not in self._reports:
            await trio.lowlevel.wait_readable(self._socket)
            if not self._receive():
                return

    def _receive(self) -> bool:
        """Read the reports that have arrived. Return False after the last."""
        data = b""
        with suppress(ConnectionError):
            data = self._socket.recv(READ_BYTES)
        if not data:
            return False
        self._on_report()
        *lines, self._rest = (self._rest + data).split(b"\n")
        for word, number in map(bytes.split, lines):
            self._reports[word] = int(number)
        if self.has_expired or b"exited" in self._reports:
            self.is_ending = True
            self.stop()
        return True

    def _send(self, word: str, *times: float) -> None:
        now = trio.current_time()
        numbers = " ".join(str(max(each, now) + self.to_monotonic) for each in times)
        with suppress(OSError):  # It has exited.
            self._socket.send(f"{word} {numbers}\n".encode())

    async def _kill_session(self) -> None:
        """Do the work of a keeper that was killed, as far as the processes can still be found."""
        session = self._reports.get(b"started", -1)
        tree = process_tree.ProcessTree(lambda process: process.session == session)
        with trio.move_on_after(process_tree.KILL_WAIT_S):
            while True:
                if not tree.kill():
                    return
                await trio.sleep(process_tree.POLL_S)
