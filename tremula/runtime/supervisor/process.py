"""The sockets and the shared memory of one runner, from the request to fork it.

A template keeps a runner as a spare until a pool needs it, and a `Child` then takes it over.
"""

import ctypes
import socket
from collections.abc import Callable
from contextlib import ExitStack

import trio

from tremula.runtime.processes.resources import memory_file
from tremula.runtime.runner.protocol import Board
from tremula.runtime.supervisor.keeper import KeeperLink

type Fork = Callable[[socket.socket, socket.socket, int], ExitStack]


class RunnerProcess:
    def __init__(self, fork: Fork, template: trio.Process) -> None:
        """Request the process. Raises OSError."""
        connection, keepers_end = _socket_pair()
        self.socket, runners_end = _socket_pair()
        with memory_file("tremula-board") as file:
            file.truncate(ctypes.sizeof(Board))
            self.board = Board.open(file.fileno())
            self._in_transit = fork(keepers_end, runners_end, file.fileno())
        self.keeper = KeeperLink(connection, on_report=self._in_transit.close)
        self.ended = trio.Event()  # after `dismiss`
        self._template = template

    async def release_ends(self) -> None:
        """Close the other ends of the sockets if the template exits, and so confirms nothing."""
        with self._in_transit:
            await self._template.wait()

    async def expect_fork(self, within_s: float) -> None:
        """Kill a template that ignores the request, so that its supervisor replaces it.

        Nothing else could end this process, which has no keeper yet.
        """
        await trio.sleep(within_s)
        if not self.keeper.is_confirmed:
            self._template.kill()

    async def dismiss(self) -> None:
        """Let a spare call its exit functions, and wait for it. A cancellation kills it."""
        self.socket.close()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.release_ends)
                await self.keeper.wait_ended()
                nursery.cancel_scope.cancel()
        finally:
            self.ended.set()

    def close(self) -> None:
        """Forget a process that has exited. Its keeper kills whatever is left."""
        self._in_transit.close()
        self.socket.close()
        self.keeper.close()


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    theirs.setblocking(True)
    return ours, theirs
