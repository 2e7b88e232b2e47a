"""The node's side of the handler host: a supervised process, and a second one for isolation.

Python handlers run in a separate process so that they cannot delay Raft. If an attempt hangs or
crashes the process, the process is killed and restarted. The outcome of each attempt depends on
which one was at fault:

    what happened                                    that attempt     the others in the process
    an async handler is cancelled at its timeout     fails, timeout   unaffected
    a sync handler is reported past its timeout      fails, timeout   rerun
    an abandoned attempt does not end                not awaited      rerun
    the process dies or hangs with one attempt       fails            -

If the process dies or hangs with several attempts, all are suspects. They are rerun one at a time
in the isolation process, where the culprit can be identified.

A handler that was at fault stays in isolation until one of its attempts ends normally, so that it
cannot keep interrupting the others. An interrupted attempt never counts as a failure.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import Final

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import OnEnd, Runner, Stop, Tasks
from hooks.handlers.host_process import HostProcess, Interrupted, handler_id_of
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.ports import ClientFactory, Spawn
from tremula.jobs.definition import Policy
from tremula.runtime.api.context import Log
from tremula.runtime.api.decorators import LOOP_VARIABLE, Loop
from tremula.runtime.calls.outcomes import Outcome


class HostNotStarted(Exception):
    """The configured modules failed to load, or the interpreter failed to start."""


NO_BUILT_INS: Final[Mapping[str, ClientFactory]] = {}


class Host(Runner):
    """Runs Python handlers in supervised processes."""

    def __init__(
        self,
        modules: Sequence[str],
        log: Log,
        *,
        environment: Mapping[str, str],
        files: Sequence[str] = (),
        entry_points: bool | Sequence[str] = False,
        paths: Sequence[str] = (),
        loop: Loop | None = None,
        limits: HookLimits = DEFAULT_LIMITS,
        spawn: Spawn = trio.lowlevel.open_process,
        client: ClientFactory | None = None,
        built_in: Mapping[str, ClientFactory] = NO_BUILT_INS,
    ) -> None:
        """`paths` are searched for modules after the interpreter's own path.

        `client` tells the host how to create `context.client` for its handlers.
        """
        if loop is not None:
            environment = {**environment, LOOP_VARIABLE: loop}
        settings = {
            "sources": [list(modules), list(files), entry_points],
            "paths": list(paths),
            "limits": asdict(limits),
            "client": None if client is None else list(client),
            "built_in": {kind: list(factory) for kind, factory in built_in.items()},
        }
        arguments = settings, environment, log, limits, spawn, self._isolate
        self.main = HostProcess("main", *arguments)
        self._isolation = HostProcess("isolation", *arguments)
        self._is_wanted = trio.Event()
        self._isolation_wanted = trio.Event()
        self._isolation_lock = trio.StrictFIFOLock()
        self._isolated: dict[str, int] = {}  # handler id -> how many processes it brought down

    @property
    def restarts(self) -> int:
        """How many times a host process was restarted after it died or was killed."""
        return self.main.restarts + self._isolation.restarts

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the processes running until cancelled.

        Raises HostNotStarted if the first start fails, because that indicates a bad configuration.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.main.run)
            problem = await self.main.wait_first_start()
            if problem is None:
                nursery.start_soon(self._run_isolation)
                task_status.started()
                await trio.sleep_forever()
            nursery.cancel_scope.cancel()
        raise HostNotStarted(problem)

    async def run_on_demand(self) -> None:
        """Like `run`, but start on first use and retry a failure. For a host without user code."""
        await self._is_wanted.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.main.run)
            nursery.start_soon(self._run_isolation)

    async def shut_down(self) -> None:
        """Run the shut-down callbacks in both processes. Call this after the last attempt."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.main.shut_down)
            nursery.start_soon(self._isolation.shut_down)

    async def _run_isolation(self) -> None:
        await self._isolation_wanted.wait()
        await self._isolation.run()

    def job_policy(self, attempt: Attempt) -> Policy:
        handler_id = handler_id_of(attempt)
        found = (each.policy for each in self.main.functions if each.handler_id == handler_id)
        return Policy(*next(found, ()))

    def prepare(self) -> None:
        self._is_wanted.set()

    async def execute(self, attempt: Attempt) -> Outcome:
        """Run an attempt, and rerun it if another attempt brings down the process."""
        self.prepare()
        return await self.rerun(Interrupted(suspect=False), attempt)

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        """Start an attempt. It needs a task only if its process fails. Hot path."""
        if not self.main.is_ready or handler_id_of(attempt) in self._isolated:
            return super().begin(attempt, tasks, on_end)
        return _TasklessAttempt(self, attempt, tasks, on_end).stop

    async def rerun(self, last: Interrupted, attempt: Attempt) -> Outcome:
        """Rerun an interrupted attempt until it has an outcome."""
        handler_id = handler_id_of(attempt)
        while not last.suspect and handler_id not in self._isolated:
            outcome = await self.main.execute(attempt)
            if not isinstance(outcome, Interrupted):
                return outcome
            last = outcome
        return await self._execute_isolated(handler_id, attempt)

    def _isolate(self, handler_id: str) -> None:
        """Run a handler that brought down a process in the isolation process from now on."""
        self._isolated[handler_id] = self._isolated.get(handler_id, 0) + 1

    async def _execute_isolated(self, handler_id: str, attempt: Attempt) -> Outcome:
        self._isolation_wanted.set()
        async with self._isolation_lock:
            before = self._isolated.get(handler_id)
            while isinstance(outcome := await self._isolation.execute(attempt), Interrupted):
                pass  # killed externally before the attempt began
            if self._isolated.get(handler_id) == before:
                self._isolated.pop(handler_id, None)
        return outcome


class _TasklessAttempt:
    """An attempt started without a task. It gets one if its process dies."""

    __slots__ = ("_attempt", "_call", "_host", "_on_end", "_stop", "_tasks")

    def __init__(self, host: Host, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> None:
        self._host = host
        self._attempt = attempt
        self._tasks = tasks
        self._on_end = on_end
        self._stop: Stop | None = None  # stops its task, if it has one
        self._call = host.main.launch(attempt, self._on_result)

    def stop(self) -> None:
        if self._stop is not None:
            self._stop()
        elif self._host.main.abandon(self._call):
            self._on_end(None)

    def _on_result(self, result: Outcome | Interrupted) -> None:
        if isinstance(result, Interrupted):
            rerun = partial(self._host.rerun, result)
            self._stop = self._tasks.start(rerun, self._attempt, self._on_end)
        else:
            self._on_end(result)
