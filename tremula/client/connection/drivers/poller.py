"""Block a thread until the next step of an engine is due.

An engine is the client's non-blocking connection, and its `Wait` names the sockets and the deadline
to wait for. Another thread ends the wait by writing to a socket pair that is polled too.
"""

import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from tremula.client.connection.drivers.engine import Wait, now

WAIT_S_MAX: Final = 0.25 if sys.platform == "win32" else 1.0
"""Ctrl-C does not end a wait on Windows, nor elsewhere if another thread receives the signal."""

Poll = Callable[[float], list[tuple[int, int]]]
"""Waits for some milliseconds, and returns at least the readable descriptors with their events."""


class Poller:
    """Waits for sockets in one thread, until another one interrupts it."""

    def __init__(self) -> None:
        self._pair: tuple[socket.socket, ...] = ()
        self._wait: Wait | None = None
        self._poll: Poll = lambda milliseconds: []  # for the sockets of `_wait`

    def open(self) -> None:
        """Make `interrupt` work. Without free descriptors, only `WAIT_S_MAX` ends a wait early."""
        if not self._pair:
            with suppress(OSError):
                pair = socket.socketpair()
                for end in pair:
                    end.setblocking(False)
                self._pair = pair
                self._wait = None

    def wait(self, wait: Wait) -> None:
        if wait.work is not None:
            wait.work()
            return
        if wait is not self._wait:
            readable = [each.fileno() for each in self._pair[:1] + wait.readable]
            writable = [each.fileno() for each in wait.writable]
            if -1 in readable or -1 in writable:
                return  # another thread has closed it
            self._poll = _prepare(readable, writable)
            self._wait = wait
        for descriptor, _ in self._poll(seconds_until(wait.until) * 1000):
            if self._pair and descriptor == self._pair[0].fileno():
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


def _prepare(readable: list[int], writable: list[int]) -> Poll:
    if not hasattr(select, "poll"):
        return partial(_select, readable, writable)
    poll = select.poll()  # unlike `select`, it takes descriptors above 1023
    for descriptor in readable:
        poll.register(descriptor, select.POLLIN)
    for descriptor in writable:
        poll.register(descriptor, select.POLLIN | select.POLLOUT)
    return poll.poll


def _select(readable: list[int], writable: list[int], milliseconds: float) -> list[tuple[int, int]]:
    try:
        # Windows reports a failed connect in the third list.
        ready, _, _ = select.select(readable, writable, writable, milliseconds / 1000)
    except OSError:  # another thread has closed a socket
        return []
    return [(descriptor, 0) for descriptor in ready]


def seconds_until(deadline: float) -> float:
    """Return the timeout for one wait."""
    return min(max(deadline - now(), 0.0), WAIT_S_MAX)
