"""The supervisor's side of a template process, which stands for one version of the code."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple

import trio

from tremula.jobs.definition import Policy
from tremula.runtime.loading.routes import Routes
from tremula.runtime.processes.frames import FrameReader
from tremula.runtime.runner import FILES_VARIABLE, protocol
from tremula.runtime.supervisor.settings import RouteKey, WorkerError

START_S_MAX: Final = 600.0
"""Time to import the code, or to run its start-up callbacks, which may load a large model."""


class Route(NamedTuple):
    """A `Handler`, as far as the supervisor knows it."""

    key: RouteKey
    is_async: bool
    policy: Policy


@cache
def _route(key: RouteKey, is_async: bool, policy: tuple[Any, ...]) -> Route:
    """Reuse a route after a reload, so that its `concurrency` counts the jobs of the old code."""
    return Route(key, is_async, Policy(*policy))


def linked_working_directory() -> str | None:
    """Return the shell's path to this folder if it has a symlink, which a deploy may redirect."""
    path = os.environ.get("PWD", "")
    with suppress(OSError):
        if path != os.getcwd() and os.path.samefile(path, "."):
            return path
    return None


class Template:
    """A template process. Close it after use."""

    def __init__(self, command: Sequence[str], folder: str | None, files: Sequence[int]) -> None:
        """`files` are the descriptors of the supervisor's `SharedFiles`."""
        self.routes: dict[str, Routes[Route]] = {}  # by queue
        self.described: frozenset[object] = frozenset()  # the same, as a runner reports them
        self.is_outdated = False  # a runner has imported other functions
        self.start_s_max = START_S_MAX  # for a runner
        self.has_starters = False
        self.folders: Sequence[bytes] = ()  # of the user's modules
        self.temporary_folders: Sequence[bytes] = ()  # to remove after the last runner
        self._fork_request = protocol.FORK
        self._socket, theirs = socket.socketpair()
        theirs.setblocking(True)
        variables = {
            protocol.ROLE_VARIABLE: f"{protocol.TEMPLATE} {theirs.fileno()}",
            FILES_VARIABLE: " ".join(map(str, files)),
        }
        with theirs:
            # Not through trio, which would use a thread: the process dies with its parent thread.
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                stdin=subprocess.DEVNULL,
                env=os.environ | variables,
                pass_fds=[theirs.fileno(), *files],
                start_new_session=True,
            )

    async def load(self) -> None:
        """Wait until it has imported the code. Raises WorkerError."""
        reader = FrameReader(protocol.FRAME_BYTES_MAX)
        with trio.move_on_after(START_S_MAX):
            while True:
                await trio.lowlevel.wait_readable(self._socket)
                data = self._socket.recv(protocol.READ_BYTES)
                if not data:
                    raise WorkerError("the code did not load; see the error above")
                for message in reader.feed(data):
                    routes, self.has_starters, self.folders, self.temporary_folders = message
                    return self._accept(routes)
        raise WorkerError(f"the code did not load in {START_S_MAX:.0f} s")

    def _accept(self, routes: Sequence[Any]) -> None:
        self.described = frozenset(routes)
        by_queue: dict[str, list[tuple[str | None, Route]]] = {}
        for queue, names, is_async, policy in routes:
            route = _route((queue, names), is_async, policy)
            by_queue.setdefault(queue, []).append((names, route))
        try:
            self.routes = {queue: Routes(each) for queue, each in by_queue.items()}
        except ValueError as error:
            raise WorkerError(str(error)) from None

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def keep_code(self) -> None:
        """Give new processes this template's code, because that on disk has failed to load."""
        self._fork_request = protocol.FORK_SAVED
        self.is_outdated = False

    def fork(self, descriptors: Sequence[int]) -> None:
        """Request a child. If that fails, the other ends of its sockets just close."""
        with suppress(OSError):
            socket.send_fds(self._socket, [self._fork_request], descriptors)

    def close(self) -> None:
        """End the process. Its children continue."""
        self._socket.close()
        if self.is_alive:
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
