"""The supervisor's side of a template process, which stands for one version of the code.

The supervisor (a worker or a node) never imports user code. It starts a template, which forks the
*runners* that import and execute the code. `load` waits until two of them have imported it. They
are then *spares*, until a pool takes them. Afterwards one spare is always kept, so that a pool
rarely waits for an import. A *preloading* template imports the code itself, and needs no spares.
`template_main` is the other side.
"""

import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, Final, NamedTuple

import trio

from tremula.errors import unwrap_single
from tremula.jobs.definition import Policy
from tremula.jobs.routes import Routes
from tremula.runtime import project
from tremula.runtime.loading.plans import FunctionPlan, plan_of_group, warnings_of
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.processes.end_proof import WorkerRecord
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.processes.process_tree import send_signal
from tremula.runtime.processes.resources import memory_file
from tremula.runtime.runner import protocol
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.runner.protocol import RouteKey
from tremula.runtime.supervisor.process import RunnerProcess

START_S_MAX: Final = 600.0
"""Time to import the code, or to run its start-up callbacks, which may load a large model."""
START_FACTOR: Final = 5  # a later process may also take this many times as long as the first
SECOND_IMPORT_S_MIN: Final = 30.0  # it may be waiting for a lock of the first
SPARE_EXIT_S_MAX: Final = 5.0  # to finish its import, and call its exit functions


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
    """The import has failed, hung or ended its process."""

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
    code: int | None = None,
    environment: Mapping[str, str] | None = None,
    spawn: Callable[..., Awaitable[trio.Process]] = trio.lowlevel.open_process,
) -> Template:
    """Start a template process. Raises OSError.

    `code` is the `Template.code` of one that has died. This one then runs the same code.
    """
    environment = os.environ if environment is None else environment
    preloads = environment.get(project.SETTINGS["preload"].variable) == "true"
    ours, theirs = socket.socketpair()
    theirs.setblocking(True)
    with ours, theirs, memory_file("tremula-settings") as given, memory_file("tremula-code") as new:
        given.write(pack(settings))
        given.flush()
        descriptors = given.fileno(), new.fileno() if code is None else code, theirs.fileno()
        role = [protocol.PRELOADER if preloads else protocol.TEMPLATE, *map(str, descriptors)]
        process = await spawn(
            command,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            env={**environment, protocol.ROLE_VARIABLE: " ".join(role)},
            pass_fds=descriptors,
            start_new_session=True,
        )
        return Template(process, ours.dup(), os.dup(descriptors[1]), preloads=preloads)


class Template(trio.abc.AsyncResource):
    """A template process."""

    def __init__(
        self, process: trio.Process, connection: socket.socket, code: int, *, preloads: bool
    ) -> None:
        self.process = process
        self.code = code  # the descriptor of its `SavedCode`
        self.routes: dict[str, Routes[Route]] = {}  # by queue
        self.hooks: dict[str, Any] = {}  # declarations by id
        self.async_routes: set[RouteKey] = set()
        self.dispatch = Dispatch(())
        self.plans: list[FunctionPlan] = []
        self.plan_by_route: dict[RouteKey, FunctionPlan] = {}
        self.details: Any = None  # see `Site`
        self.record: WorkerRecord | None = None  # of a worker, which lists its keepers there
        self.import_s = 0.0  # how long a new runner needs for the import
        self.start_s_max = START_S_MAX  # for a runner
        self.files: Sequence[bytes] = ()  # of the user's modules
        self._preloads = preloads
        self._spares: deque[RunnerProcess] = deque()
        self._dismissed: list[RunnerProcess] = []
        self._socket = connection
        connection.setblocking(False)

    async def load(self) -> None:
        """Wait until the code is imported. Raises WorkerError or OSError.

        The first import runs alone, because it may create what later ones only find, such as a
        database's tables. The second proves that processes can be added and replaced.
        """
        if self._preloads:
            return self._accept(*await _read_description(self._socket, self.start_s_max))
        began = trio.current_time()
        self._accept(*await self._import_in_spare(self.start_s_max))
        self.import_s = trio.current_time() - began
        try:
            allowed_s = SECOND_IMPORT_S_MIN + START_FACTOR * self.import_s
            await self._import_in_spare(min(allowed_s, self.start_s_max))
        except NotLoaded as error:
            reason = error.reason.removesuffix(f". {protocol.PRELOAD_ADVICE}")
            reason = f"a second process cannot import it: {reason}. {protocol.PRELOAD_ADVICE}"
            raise NotLoaded(reason, error.source) from None

    async def _import_in_spare(self, timeout_s: float) -> Sequence[Any]:
        spare = RunnerProcess(self._fork, self.process)
        self._spares.append(spare)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(spare.release_ends)
                nursery.start_soon(spare.keeper.wait_confirmed)
                try:
                    return await _read_description(spare.socket, timeout_s)
                finally:
                    nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            spare.keeper.stop()
            raise unwrap_single(group) from None

    def _accept(self, described: Sequence[Any], plans: Sequence[Any], *others: Any) -> None:
        """Store the fields of a LOADED message. Each of `described` is a `Handler.describe()`."""
        self.dispatch = Dispatch((names, in_group) for _, names, *_, in_group in described)
        self._set_plans(plans)
        self.details, self.files = others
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
        """The warnings about the code's declarations."""
        return warnings_of(self.plans)

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    def take_process(self) -> RunnerProcess:
        """Return a runner that waits for START, or will after its import. Raises OSError."""
        while self._spares and self._spares[0].keeper.has_ended():
            self._spares.popleft().close()
        process = (
            self._spares.popleft() if self._spares else RunnerProcess(self._fork, self.process)
        )
        self.prepare_spare()
        return process

    def prepare_spare(self) -> None:
        if self.is_alive and not (self._preloads or self._spares):
            with suppress(OSError):  # `take_process` tries again
                self._spares.append(RunnerProcess(self._fork, self.process))

    async def dismiss_spares(self) -> None:
        """Call this before the other runners exit, whose exit functions may save newer data."""
        with trio.move_on_after(SPARE_EXIT_S_MAX):
            async with trio.open_nursery() as nursery:
                while self._spares:
                    self._dismissed.append(self._spares.popleft())
                    nursery.start_soon(self._dismissed[-1].dismiss)
            while self._dismissed:  # another task may have dismissed some
                await self._dismissed[0].ended.wait()
                self._dismissed = [each for each in self._dismissed if not each.ended.is_set()]

    def _fork(
        self, keepers_end: socket.socket, runners_end: socket.socket, board: int
    ) -> ExitStack:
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
            socket.send_fds(self._socket, [protocol.FORK], descriptors)
            if sys.platform == "darwin":
                return in_transit.pop_all()
        return in_transit

    async def aclose(self) -> None:
        """End the process and its spares. The runners that pools have taken continue."""
        try:
            await self.dismiss_spares()
        finally:
            if self.is_alive:
                send_signal(-self.process.pid, signal.SIGKILL)
            if self._socket.fileno() >= 0:
                os.close(self.code)
            self._socket.close()  # only now: it ends a hanging import, but not its subprocesses
            with trio.CancelScope(shield=True):
                await self.process.wait()


async def _read_description(connection: socket.socket, timeout_s: float) -> Sequence[Any]:
    """Return the fields of LOADED from a process that imports the code. Raises NotLoaded."""
    reader = FrameReader(protocol.FRAME_BYTES_MAX)
    source = None
    with trio.move_on_after(timeout_s):
        with suppress(ConnectionError, ValueError):
            while data := await _receive(connection):
                for kind, *fields in reader.feed(data):
                    if kind == protocol.LOADED:
                        return fields
                    if kind == protocol.REFUSED:
                        raise NotLoaded(fields[0], None)
                    (source,) = fields
        raise NotLoaded("the process in which it was imported ended", source)
    raise NotLoaded(f"did not load in {timeout_s * 1000:.0f} ms", source)


async def _receive(connection: socket.socket) -> bytes:
    await trio.lowlevel.wait_readable(connection)
    return connection.recv(protocol.READ_BYTES)
