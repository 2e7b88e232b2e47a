"""The supervisor's side of a template process, which stands for one version of the code.

The supervisor (a worker or a node) never imports user code. It starts a template, which imports the
code and describes its functions; `load` waits for that. Afterwards each `fork` asks the template
for a runner, a process that executes those functions. `template_main` is the other side.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, Final, NamedTuple

import trio

from tremula.jobs.definition import Policy
from tremula.jobs.routes import Routes
from tremula.runtime.interpreter import ROLE_VARIABLE
from tremula.runtime.loading.plans import FunctionPlan, plan_of_group, warnings_of
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.processes.end_proof import WorkerRecord
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.processes.process_tree import send_signal
from tremula.runtime.runner import protocol
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.runner.protocol import RouteKey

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


class NotLoaded(WorkerError):
    """The import has hung or ended its process."""

    def __init__(self, reason: str, source: str | None) -> None:
        where = "" if source is None else f": it was at {source}"
        super().__init__(f"the code did not load ({reason}){where}")
        self.reason = reason
        self.source = source


async def start_template(
    command: Sequence[str],
    folder: str | None = None,
    *,
    settings: object = None,
    environment: Mapping[str, str] | None = None,
    spawn: Callable[..., Awaitable[trio.Process]] = trio.lowlevel.open_process,
) -> Template:
    """Start a template process. Raises OSError."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(True)
    variables = {
        **(os.environ if environment is None else environment),
        ROLE_VARIABLE: f"{protocol.TEMPLATE} {theirs.fileno()}",
    }
    with ours, theirs:
        process = await spawn(
            command,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            env=variables,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
        return Template(process, ours.dup(), settings)


class Template(trio.abc.AsyncResource):
    """A template process."""

    def __init__(self, process: trio.Process, connection: socket.socket, settings: object) -> None:
        self.process = process
        self.greeting = b"" if settings is None else pack(protocol.SETTINGS, settings)
        self.routes: dict[str, Routes[Route]] = {}  # by queue
        self.hooks: dict[str, Any] = {}  # declarations by id
        self.async_routes: set[RouteKey] = set()
        self.dispatch = Dispatch(())
        self.plans: list[FunctionPlan] = []
        self.plan_by_route: dict[RouteKey, FunctionPlan] = {}
        self.details: Any = None  # see `Site`
        self.record: WorkerRecord | None = None  # of a worker, which lists its keepers there
        self.is_outdated = False  # a runner has imported other functions
        self.start_s_max = START_S_MAX  # for a runner
        self.files: Sequence[bytes] = ()  # of the user's modules
        self._warnings: Sequence[str] = ()
        self._described: Sequence[Any] = ()
        self._fork_request = protocol.FORK
        self._socket = connection
        connection.setblocking(False)

    async def load(self) -> None:
        """Wait until it has imported the code. Raises WorkerError."""
        reader = FrameReader(protocol.FRAME_BYTES_MAX)
        source = None
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(self._socket))
        with trio.move_on_after(self.start_s_max):
            with suppress(trio.BrokenResourceError, ValueError):
                await stream.send_all(self.greeting)
                async for data in stream:
                    for kind, *fields in reader.feed(bytes(data)):
                        if kind == protocol.LOADED:
                            return self._accept(*fields)
                        if kind == protocol.REFUSED:
                            raise NotLoaded(fields[0], None)
                        (source,) = fields
            raise NotLoaded("the process in which it was imported ended", source)
        raise NotLoaded(f"did not load in {self.start_s_max * 1000:.0f} ms", source)

    def _accept(self, described: Sequence[Any], plans: Sequence[Any], *others: Any) -> None:
        """Store the fields of a LOADED message. Each of `described` is a `Handler.describe()`."""
        self._described = described
        self.dispatch = Dispatch((names, in_group) for _, names, *_, in_group in described)
        self._set_plans(plans)
        self._warnings, self.details, self.files = others
        by_queue: dict[str, list[tuple[str | None, Route]]] = {}
        for queue, names, is_async, policy, declaration, in_group in described:
            if is_async:
                self.async_routes.add((queue, names))
            if queue is not None:
                route = _route((queue, names), is_async, policy)
                by_queue.setdefault(queue, []).append((names, route))
            elif declaration is not None:
                self.hooks[in_group[0] if in_group else names] = declaration
        try:
            self.routes = {queue: Routes(each) for queue, each in by_queue.items()}
        except ValueError as error:
            raise WorkerError(str(error)) from None

    def _set_plans(self, plans: Sequence[Any]) -> None:
        self.plans = [FunctionPlan(*each) for each in plans]
        self.plan_by_route = {each.route: each for each in self.plans if each.route}
        for route, functions in self.dispatch.groups.items():
            own = [each for each in self.plans if each.route in functions.by_name.values()]
            self.plan_by_route.setdefault(route, plan_of_group(str(route[1]), own))

    @property
    def warnings(self) -> list[str]:
        """The warnings about the code and its declarations."""
        return [*self._warnings, *warnings_of(self.plans)]

    def has_handlers(self, described: Sequence[Any]) -> bool:
        """Return whether a runner that has imported the code itself has found the same ones."""
        return sorted(map(repr, described)) == sorted(map(repr, self._described))

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def keep_code(self) -> None:
        """Give new processes this template's code, because that on disk has failed to load."""
        self._fork_request = protocol.FORK_SAVED
        self.is_outdated = False

    def fork(self, keepers_end: socket.socket, runners_end: socket.socket, board: int) -> ExitStack:
        """Request a child, and return the two sockets, to close once the template confirms them.

        macOS shuts down a socket that its sender closes before it has been received. Elsewhere they
        are closed immediately, to save descriptors. They are also closed if the request fails,
        so that the other ends notice.
        """
        in_transit = ExitStack()
        descriptors = [in_transit.enter_context(end).fileno() for end in (keepers_end, runners_end)]
        descriptors.append(board)
        if self.record is not None and (line := self.record.add_keeper()) is not None:
            descriptors.append(line)
            in_transit.callback(os.close, line)
        with in_transit, suppress(OSError):
            socket.send_fds(self._socket, [self._fork_request], descriptors)
            if sys.platform == "darwin":
                return in_transit.pop_all()
        return in_transit

    async def close_at_exit(self, in_transit: ExitStack) -> None:
        """Close the sockets of `fork` if the template exits, because it then confirms nothing."""
        with in_transit:
            await self.process.wait()

    async def aclose(self) -> None:
        """End the process. Its children continue."""
        if self.is_alive:
            send_signal(-self.process.pid, signal.SIGKILL)
        self._socket.close()  # only now: it ends a hanging import, but not what that has started
        with trio.CancelScope(shield=True):
            await self.process.wait()
