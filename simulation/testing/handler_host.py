"""Run the user's functions on a simulated node, each on its loop, as a handler host does.

In production, the *handler host* is the process that imports the user's hook modules. For the
`simulated_cluster` fixture, this class takes its place. It runs the start-up and shutdown
callbacks, and wraps each handler so that its attempts are recorded and it runs on trio or on a
virtual asyncio loop. `Crashed` is an injected crash of the host alone, after which the modules are
loaded again.
"""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from inspect import isawaitable
from typing import NoReturn

import trio

from hooks.limits import DEFAULT_LIMITS
from simulation.node.hosts import Hosts
from simulation.node.machine import Machine
from simulation.testing.asyncio_clients import HandlerClients
from simulation.testing.handlers import AttemptRecorder, LoadedHooks
from simulation.testing.loop_choice import is_asyncio_handler
from simulation.testing.step_crashes import Crashed
from simulation.testing.virtual_loop import VirtualLoop
from tremula.runtime.api.context import HookContext
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.loading.registry import Function
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import ON_ASYNCIO, call_blocking, is_async, resolve
from tremula.workflows.runtimes.blocking import take_turns


@dataclass(kw_only=True)
class HostPolicy:
    """How all hosts of a run treat the user's functions."""

    scenario_loop: Loop
    callbacks: bool | None  # None: only for asyncio code, and they may fail
    notes: dict[str, str] = field(default_factory=dict)  # for a failed test, by callback
    _has_asyncio: bool | None = None

    def runs_callbacks(self, hooks: LoadedHooks) -> bool:
        """Return whether the nodes run the callbacks.

        By default they do so only for asyncio code. Other tests may replace what the callbacks
        would open with fakes.
        """
        if self.callbacks is not None:
            return self.callbacks
        if self._has_asyncio is None:
            self._has_asyncio = any(map(is_asyncio_handler, hooks.registry.functions.values()))
        return self._has_asyncio or self.scenario_loop == "asyncio"


class HandlerHost:
    """The copies of the hook modules, and the asyncio loop, for one start of a node."""

    def __init__(
        self,
        run: Hosts,
        machine: Machine,
        load: Callable[[], LoadedHooks],
        attempts: AttemptRecorder,
        policy: HostPolicy,
    ) -> None:
        self.loop = VirtualLoop(run, machine.name)
        # Workflows identify their worker by its clients, so all attempts get the same object.
        self._with_asyncio: Callable[..., HandlerClients] = cache(
            partial(HandlerClients, loop=self.loop)
        )
        self._run = run
        self._machine = machine
        self._load = load
        self._attempts = attempts
        self._policy = policy
        self._hooks = load()
        has_callbacks = bool(self._hooks.on_startup or self._hooks.on_shutdown)
        self._runs_callbacks = has_callbacks and policy.runs_callbacks(self._hooks)
        self.registry = self._hooks.registry
        self._install(self._hooks)

    async def start_up(self) -> None:
        await self._run_callbacks(self._hooks.on_startup)

    async def shut_down(self) -> None:
        await self._run_callbacks(self._hooks.on_shutdown)

    async def _run_callbacks(self, callbacks: list[Function]) -> None:
        for callback in callbacks:
            name = getattr(callback, "__name__", type(callback).__name__)
            if not self._runs_callbacks:
                self._policy.notes[name] = f"the callback {name} did not run: see `callbacks=True`"
                continue
            self._run.record(self._machine.name, f"callback {name}")
            try:
                with trio.fail_after(DEFAULT_LIMITS.host_callbacks_ms_max / 1000):
                    if is_async(callback):
                        await self._await(callback, callback)
                    elif isawaitable(returned := callback()):
                        await self._await(callback, partial(resolve, returned))
            except Exception as error:
                if not self._machine.is_connected:
                    return
                self._policy.notes[name] = (
                    f"the callback {name} on node {self._machine.name} raised {error!r}: replace"
                    " what it opens through `outside`, or pass callbacks=False"
                )
                if self._policy.callbacks:
                    self._run.fail(error)
                    return

    def _install(self, hooks: LoadedHooks) -> None:
        """Put the wrapped functions of this copy of the modules into the node's registry."""
        for handler_id, function in hooks.registry.functions.items():
            wrap = self._wrap_async if is_async(function) else self._wrap_sync
            self.registry.functions[handler_id] = wraps(function)(wrap(function))

    async def _restart_after(self, crash: Crashed) -> NoReturn:
        """Replace the modules, whose state a crash would have destroyed."""
        hooks = self._load()
        await self._run_callbacks(hooks.on_startup)
        self._hooks = hooks
        self._install(hooks)
        raise crash

    def _wrap_async(self, function: Function) -> Function:
        async def handler(context: HookContext, /, *args: object, **kwargs: object) -> object:
            try:
                with self._begin_attempt(context):
                    return await self._await(function, partial(function, context, *args, **kwargs))
            except Crashed as crash:
                await self._restart_after(crash)

        return handler

    def _wrap_sync(self, function: Function) -> Function:
        """Wrap a plain function. If it returns an awaitable, its attempt lasts until that ends."""

        async def finish(awaitable: Awaitable[object], attempt: ExitStack) -> object:
            is_sync_workflow = getattr(awaitable, "cr_code", None) is take_turns.__code__
            try:
                with attempt:
                    if is_sync_workflow:
                        return await awaitable
                    return await self._await(function, lambda: awaitable)
            except Crashed as crash:
                await self._restart_after(crash)

        def handler(context: HookContext, /, *args: object, **kwargs: object) -> object:
            try:
                with self._begin_attempt(context) as attempt:
                    result = call_blocking(lambda job: function(job, *args, **kwargs), context)
                    return finish(result, attempt.pop_all()) if isawaitable(result) else result
            except Crashed as crash:
                return self._restart_after(crash)

        return handler

    def _begin_attempt(self, context: HookContext) -> ExitStack:
        """Return the block whose end is recorded as the attempt's outcome."""
        if context.clients is not None:  # in place, because the job runtime refers to the context
            object.__setattr__(context, "clients", self._with_asyncio(context.clients))
        return self._attempts.recording(context, self._machine)

    async def _await(self, function: Function, call: Callable[[], object]) -> object:
        """Await `call()` on the loop of the user's function."""
        if choose_loop(function) == "trio":
            return await resolve(call())

        async def on_asyncio() -> object:
            ON_ASYNCIO.set(True)
            return await resolve(call())

        return await self.loop.run(on_asyncio)
