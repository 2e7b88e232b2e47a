"""Block a thread until the next step of an engine is due."""

from __future__ import annotations

import select
import socket
import sys
from collections.abc import Container
from contextlib import suppress
from math import ceil
from typing import Final

from tremula.client.drivers.engine import Wait, now

WAIT_S_MAX: Final = 0.25 if sys.platform == "win32" else 1.0
"""Ctrl-C does not end a wait on Windows, nor elsewhere if another thread receives the signal."""


class Poller:
    """Waits for sockets in one thread, until another one interrupts it."""

    def __init__(self) -> None:
        self._pair: tuple[socket.socket, ...] = ()

    def open(self) -> None:
        """Make `interrupt` work. Without free descriptors, only `WAIT_S_MAX` ends a wait early."""
        if not self._pair:
            with suppress(OSError):
                pair = socket.socketpair()
                for end in pair:
                    end.setblocking(False)
                self._pair = pair

    def wait(self, wait: Wait) -> None:
        if wait.work is not None:
            wait.work()
            return
        readable = [each.fileno() for each in self._pair[:1] + wait.readable]
        writable = [each.fileno() for each in wait.writable]
        if -1 in readable or -1 in writable:
            return  # another thread has closed it
        ready = _poll(readable, writable, seconds_until(wait.until))
        if self._pair and readable[0] in ready:
            with suppress(BlockingIOError):
                self._pair[0].recv(4096)

    def interrupt(self) -> None:
        for end in self._pair[1:]:
            with suppress(BlockingIOError):
                end.send(b"\0")

    def close(self) -> None:
        pair, self._pair = self._pair, ()
        for end in pair:
            end.close()


def _poll(readable: list[int], writable: list[int], seconds: float) -> Container[int]:
    """Wait for descriptors, and return at least the readable ones."""
    if not hasattr(select, "poll"):  # Windows, which reports a failed connect in the third list
        try:
            return select.select(readable, writable, writable, seconds)[0]
        except OSError:  # another thread has closed a socket
            return ()
    poll = select.poll()  # unlike `select`, it takes descriptors above 1023
    for descriptor in readable:
        poll.register(descriptor, select.POLLIN)
    for descriptor in writable:
        poll.register(descriptor, select.POLLIN | select.POLLOUT)
    return dict(poll.poll(ceil(seconds * 1000)))


def seconds_until(deadline: float) -> float:
    """Return the timeout for one wait."""
    return min(max(deadline - now(), 0.0), WAIT_S_MAX)
