"""External systems as a test models them: handlers call them, and no crash undoes a call.

A dead node's call reaches nothing. A call that was sent is carried out whatever happens to its
node, and its result reaches only a live node. Hooks tend to break just before and just after such a
call, so a test can kill a node at exactly these two moments.

A test passes its *fakes* of those systems as `outside`, and each node's hook modules get a `_Proxy`
for each. A *trap* (`Cluster.crash_at`) kills the node that makes the next matching call.
"""

import inspect
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Literal

import outcome
import trio

from simulation.node.hosts import Hosts
from simulation.node.machine import Machine, ProcessKilled
from simulation.testing.loop_choice import loop_used_by
from simulation.testing.virtual_loop import VirtualLoop, in_trio
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import resolve
from tremula.runtime.tasks.callback_result import CallbackResult
from tremula.workflows.runtimes.blocking import CALL_IN_LOOP

When = Literal["before", "after"]

LATENCY_S = (0.001, 0.02)
"""The minimum and maximum one-way latency of an async call."""
RESTARTS_S = (0.05, 0.5, 2.0)
"""The possible delays before a restart after a random crash."""


@dataclass(frozen=True, slots=True)
class CrashTrap:
    """Kills the node that makes the next call of this name."""

    name: str
    when: When
    power: bool
    restart_s: float | None


class ExternalSystems:
    """The external objects, by the names that the hook modules use for them."""

    def __init__(
        self, things: Mapping[str, object], random: Random, run: Hosts, loop: Loop
    ) -> None:
        """`loop` is for the async fakes that use neither trio nor asyncio."""
        self.objects = dict(things)
        self.traps: list[CrashTrap] = []
        self.crash_probability = 0.0  # the probability that a call kills its node
        self._random = random
        self._run = run
        self._default_loop = loop
        self._loops: dict[str, Loop] = {}  # by the name of a call
        self._asyncio: VirtualLoop | None = None

    async def run_on[T](self, loop: Loop, function: Callable[[], Awaitable[T]]) -> T:
        """Await a fake or the scenario. They share an asyncio loop, which no fault affects."""
        __tracebackhide__ = True
        if loop == "trio":
            return await function()
        await trio.lowlevel.checkpoint_if_cancelled()  # an unused loop would not be closed
        if self._asyncio is None:
            self._asyncio = VirtualLoop(self._run, "")
        return await self._asyncio.run(function)

    def proxies_for(self, machine: Machine) -> dict[str, object]:
        """Return the proxies that replace the external objects for one start of a node."""
        return {name: _Proxy(self, machine, name, thing) for name, thing in self.objects.items()}

    def call(
        self,
        machine: Machine,
        name: str,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        named: dict[str, Any],
    ) -> Any:
        """Make a handler's call. Return its result, or an awaitable for an async function."""
        if not machine.is_connected:
            raise ProcessKilled
        call = partial(function, *arguments, **named)
        self._run.record(machine.name, f"→ {name}{_format_arguments(arguments, named)}")
        trap = self._take_trap(name)
        if trap is not None and trap.when == "before":
            self._fire(trap, machine)
            raise ProcessKilled

        def send(call: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
            if name not in self._loops:
                self._loops[name] = loop_used_by(function, self._default_loop)
            on_its_loop = partial(self.run_on, self._loops[name], call)
            return in_trio(partial(self._run_async_call, machine, on_its_loop, trap))

        if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
            getattr(function, "__call__", None)  # noqa: B004
        ):
            return send(call)
        result = self._guarded(call)
        if inspect.isawaitable(result):
            return send(lambda: result)
        if trap is not None:
            self._fire(trap, machine)
            raise ProcessKilled
        return result

    async def _run_async_call(
        self, machine: Machine, call: Callable[[], Awaitable[Any]], trap: CrashTrap | None
    ) -> Any:
        """Run an async call outside the node, unaffected by its crashes and freezes."""
        response: CallbackResult[outcome.Outcome[Any]] = CallbackResult()

        async def carry_out() -> None:
            await trio.sleep(self._random.uniform(*LATENCY_S))
            answer = await outcome.acapture(call)
            if isinstance(answer, outcome.Error):
                problem = answer.error
                if not isinstance(problem, Exception):
                    raise problem
                if isinstance(problem, AssertionError):
                    self._run.fail(problem)
            if trap is not None:
                self._fire(trap, machine)
                return
            await trio.sleep(self._random.uniform(*LATENCY_S))
            response.set(answer)

        site = self._run.site
        with site.scheduler.on_host(""):
            site.nursery.start_soon(carry_out)
        answer = await response.wait()
        if not machine.is_connected:
            raise ProcessKilled
        return answer.unwrap()

    def _guarded(self, call: Callable[[], Any]) -> Any:
        """Call a fake. If one of its assertions fails, the test fails, not just the handler."""
        try:
            return call()
        except AssertionError as problem:
            self._run.fail(problem)
            raise

    def _take_trap(self, name: str) -> CrashTrap | None:
        for trap in self.traps:
            if trap.name in (name, name.partition(".")[0]):
                self.traps.remove(trap)
                return trap
        if self.crash_probability and self._random.random() < self.crash_probability:
            when: When = "after" if self._random.random() < 0.75 else "before"
            power = self._random.random() < 0.25
            return CrashTrap(name, when, power, self._random.choice(RESTARTS_S))
        return None

    def _fire(self, trap: CrashTrap, machine: Machine) -> None:
        if not machine.is_connected:
            return
        self._run.record("fault", f"{machine.name} dies {trap.when} {trap.name}")
        self._run.stage.crash(machine.name, power=trap.power)
        if trap.restart_s is not None:
            self._run.site.scheduler.after(trap.restart_s, machine.start)


@dataclass(eq=False, repr=False)
class _Proxy:
    """A proxy for one external object and its attributes, for one start of a node."""

    _outside: ExternalSystems
    _machine: Machine
    _name: str
    _target: object

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if not callable(self._target):
            raise TypeError(f"{self._name} is a {type(self._target).__name__}, not a function")
        call = partial(
            self._outside.call, self._machine, self._name, self._target, arguments, named
        )
        if (call_in_loop := CALL_IN_LOOP.get(None)) is not None:  # from a sync workflow's thread
            return call_in_loop(lambda: resolve(call()))
        return call()

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not callable(value):
            return value
        return _Proxy(self._outside, self._machine, f"{self._name}.{name}", value)


def _format_arguments(arguments: tuple[Any, ...], named: dict[str, Any]) -> str:
    parts = [repr(value) for value in arguments] + [f"{k}={v!r}" for k, v in named.items()]
    return f"({', '.join(parts)})"
