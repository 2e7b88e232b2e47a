"""The cluster that a scenario receives: inject faults by name, and inspect events.

All seconds are virtual. They pass as fast as the computer can simulate them.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from inspect import isawaitable
from itertools import combinations
from typing import Any, cast, overload

import trio

from simulation.fault_scenarios import cut_between
from simulation.node.lasting_faults import LASTING_KINDS
from simulation.node.machine import Machine
from simulation.testing import expectations
from simulation.testing.asyncio_clients import open_on_asyncio
from simulation.testing.expectations import By
from simulation.testing.handlers import Attempt
from simulation.testing.outside import CrashTrap, When
from simulation.testing.programs import Main, Program
from simulation.testing.run import CHAOS_KINDS, POLL_S, ScenarioRun
from simulation.testing.time_skipping import TimeSkipper
from simulation.testing.virtual_loop import current_loop, in_trio
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.events.topics import Pattern, closest
from tremula.values.units import EXPECTED_DURATION, Duration, in_seconds

TIMEOUT_S = 30.0


class Cluster:
    """A simulated cluster. A fault lasts until `heal`, `restart` or the end of its duration."""

    def __init__(self, run: ScenarioRun) -> None:
        self._run = run

    # --- inspection ---

    @property
    def names(self) -> list[str]:
        """The names of all nodes: "a", "b", "c" and so on, unless the test chose others."""
        return list(self._run.names)

    @property
    def now(self) -> float:
        """Seconds since the run began, including those that `advance` has skipped."""
        return self._run.now

    @property
    def leader(self) -> str:
        """The name of the leader. There is none right after it crashes; see `wait_leader`."""
        leader = self._run.leader()
        if leader is None:
            raise ValueError("there is no leader at the moment: use await cluster.wait_leader()")
        return leader.name

    def is_running(self, node: str) -> bool:
        """Return whether a node or a program is alive."""
        process = self._process(node)
        return process.is_running if isinstance(process, Program) else process.is_connected

    def events(self, topic: str = ">") -> list[Event]:
        """Return the committed events whose topic matches the pattern, in log order."""
        matches = Pattern(topic).matches  # raises ValueError if it is invalid
        self._run.read_log()
        return [event for event in self._run.log if matches(event.topic)]

    def attempts(self, handler: str | None = None) -> list[Attempt]:
        """Return every attempt so far, of one handler or of all, in the order of their starts."""
        if handler is not None:
            self._require_known("handler", handler, [h.name for h in self._run.modules.definitions])
        return [a for a in self._run.attempts.all if handler in (None, a.handler)]

    def dead_letters(self, handler: str) -> dict[int, str]:
        """Return the errors of the events that a handler has dead-lettered, by revision."""
        definitions = {h.name: h for h in self._run.modules.definitions}
        self._require_known("handler", handler, list(definitions))
        return self._run.dead_letters(definitions[handler])

    # --- waiting ---

    async def sleep(self, seconds: float | Duration) -> None:
        """Let the cluster run for this long."""
        await in_trio(partial(trio.sleep, in_seconds(seconds)))

    async def advance(self, duration: Duration) -> None:
        """Let a duration such as "3d" pass, and skip the time in which nothing happens.

        Timers fire in order, and the work that they cause is done before the next one. Work in
        progress at the start or the end may finish, which adds up to a tenth of the duration each.
        """
        if not isinstance(duration, Duration):
            raise TypeError(f"advance: expected {EXPECTED_DURATION}, got {duration!r}")
        await in_trio(partial(TimeSkipper(self._run).advance, in_seconds(duration)))

    async def wait_leader(self, within_s: float = TIMEOUT_S) -> str:
        """Wait for a leader, and return its name."""
        await self.eventually(lambda: self._run.leader() is not None, within_s, "a node leads")
        return self.leader

    @overload
    async def eventually[T](
        self, condition: Callable[[], Awaitable[T]], within_s: float = ..., what: str = ...
    ) -> T: ...
    @overload
    async def eventually[T](
        self, condition: Callable[[], T], within_s: float = ..., what: str = ...
    ) -> T: ...
    async def eventually(
        self, condition: Callable[[], Any], within_s: float = TIMEOUT_S, what: str = ""
    ) -> Any:
        """Wait until `condition()`, which may be async, returns a true value, and return it.

        An AssertionError counts as false. If time runs out, the last one is raised.
        """
        __tracebackhide__ = True

        async def check() -> Any:
            __tracebackhide__ = True
            result = condition()
            return await result if isawaitable(result) else result

        loop = current_loop()
        on_its_loop = check if loop is None else partial(loop.run, check)
        return await in_trio(partial(self._poll, on_its_loop, within_s, what))

    async def _poll[T](self, check: Callable[[], Awaitable[T]], within_s: float, what: str) -> T:
        __tracebackhide__ = True
        last: AssertionError | None = None
        with trio.move_on_after(within_s):
            while True:
                try:
                    result = await check()
                except AssertionError as problem:
                    last = problem
                else:
                    last = None
                    if result:
                        return result
                await trio.sleep(POLL_S)
        if last is not None:
            raise last
        raise AssertionError(f"not within {within_s:g} virtual s: {what or 'the condition'}")

    async def settle(self, within_s: float = TIMEOUT_S) -> None:
        """Heal all faults, start all nodes, and wait until all handlers have finished all events.

        Workflow runs that wait for more than 15 s stay suspended; see `advance`.
        """
        __tracebackhide__ = True
        await in_trio(partial(self._settle, within_s))

    async def _settle(self, within_s: float) -> None:
        __tracebackhide__ = True
        self._run.record("test", "settle")
        self._run.heal()
        missing = ["the nodes agree"]
        with trio.move_on_after(within_s):
            while missing:
                await trio.sleep(POLL_S)
                for machine in self._run.machines.values():
                    machine.start()
                missing = self._run.unhandled() if self._run.is_in_sync() else ["the nodes agree"]
            return
        running = [f"  {attempt}" for attempt in self._run.attempts.all if attempt.is_running]
        lines = [f"not settled within {within_s:g} virtual s:", *(f"  {m}" for m in missing)]
        raise AssertionError("\n".join([*lines, *running]))

    # --- clients ---

    def client(self) -> AbstractAsyncContextManager[TrioClient]:
        """Open a client that can reach every live node: `async with cluster.client() as client`.

        Under asyncio it is an `AsyncioClient`, which has the same methods.
        """
        loop = current_loop()
        if loop is None:
            return self._run.client()
        return cast(
            AbstractAsyncContextManager[TrioClient], open_on_asyncio(self._run.client(), loop)
        )

    def spawn(self, name: str, program: Main) -> None:
        """Start `program(client)` as a separate process, which faults can address by name.

        An exception that it raises fails the test. It is killed when the scenario ends.
        """
        if not callable(program):
            raise TypeError("program: expected an async function of one argument, the client")
        if name in self.names or any(p.name == name and p.is_running for p in self._run.programs):
            raise ValueError(f'spawn: the name "{name}" is in use; choose another')
        self._run.spawn(name, program)

    # --- faults ---

    def crash(self, *nodes: str) -> None:
        """Kill nodes or programs as `kill -9` does. Written data survives; memory does not."""
        self._crash(nodes, power=False)

    def power_loss(self, *nodes: str) -> None:
        """Cut the power of nodes or programs. Data that was not synced may be lost or torn."""
        self._crash(nodes, power=True)

    def stop(self, node: str) -> None:
        """Stop a node as SIGTERM does. It finishes its attempts and hands over its work."""
        self._run.needs_recovery = True
        self._run.stage.stop(self._machine(node).name)

    def restart(self, *nodes: str) -> None:
        """Restart nodes on their disks, as soon as their previous processes have exited."""
        for machine in [self._machine(node) for node in self._at_least_one(nodes)]:
            machine.start()

    def freeze(self, node: str, seconds: float | Duration) -> None:
        """Suspend a node or a program for this long, as SIGSTOP and SIGCONT do."""
        seconds = in_seconds(seconds)
        process = self._process(node)
        self._run.needs_recovery = True
        if isinstance(process, Program):
            process.freeze(seconds)
        else:
            self._run.stage.freeze(node, seconds)

    def partition(self, *sides: str | Sequence[str]) -> None:
        """Block all traffic between the sides.

        A node or a program that is on no side still reaches all others.
        """
        groups = [[side] if isinstance(side, str) else list(side) for side in sides]
        if len(groups) < 2:
            raise ValueError('partition: give two or more sides, as in partition("a", ["b", "c"])')
        hosts = [[*map(self._host, group)] for group in groups]
        self._run.needs_recovery = True
        self._run.record("fault", "partition " + " | ".join(" ".join(group) for group in groups))
        for near, far in combinations(hosts, 2):
            cut_between(self._run.stage, near, far)

    def cut(self, sender: str, receiver: str) -> None:
        """Block the traffic in one direction. The opposite direction stays open."""
        self._run.needs_recovery = True
        self._run.stage.cut(self._host(sender), self._host(receiver))
        self._run.record("fault", f"cut {sender} → {receiver}")

    def slow_link(self, sender: str, receiver: str, seconds: float | Duration) -> None:
        """Add latency to the traffic in one direction."""
        seconds = in_seconds(seconds)
        self._run.needs_recovery = True
        self._run.stage.delay(self._host(sender), self._host(receiver), seconds)
        self._run.record("fault", f"{sender} → {receiver} takes {seconds:g} s more")

    def slow_disk(self, node: str, seconds: float | Duration) -> None:
        """Make each fsync of a node's disk take this long."""
        seconds = in_seconds(seconds)
        self._machine(node)
        self._run.record(node, f"a sync takes {seconds:g} s")
        self._run.needs_recovery = True
        self._run.stage.slow_disk(node, (seconds, 0.0))

    def set_clock(self, node: str, off_ms: int) -> None:
        """Offset a node's wall clock."""
        machine = self._machine(node)
        self._run.record(node, f"its clock is {off_ms} ms off")
        self._run.needs_recovery = True
        machine.clock_off_ms = off_ms

    def heal(self) -> None:
        """Undo all faults, and start the dead nodes."""
        self._run.record("fault", "all healed")
        self._run.heal()

    def crash_at(
        self,
        name: str,
        *,
        when: When = "after",
        power: bool = False,
        restart_s: float | None = None,
    ) -> None:
        """Kill the node that makes the next call to `name`, which is one of the `outside` objects.

        The node dies either before the call takes effect, or after that and before the handler sees
        the result.
        """
        things = list(self._run.outside.objects)
        self._require_known("thing outside", name.partition(".")[0], things)
        if when not in ("before", "after"):
            raise ValueError(f'when={when!r}: "before" or "after" is expected')
        self._run.needs_recovery = True
        self._run.outside.traps.append(CrashTrap(name, when, power, restart_s))

    @asynccontextmanager
    async def chaos(
        self,
        seconds: float | Duration = 5.0,
        *,
        kinds: Sequence[str] | None = None,
        rate: float | None = None,
    ) -> AsyncIterator[None]:
        """Inject random faults during the block and for at least `seconds`, then heal them all.

        `kinds` are the names of faults, and `rate` is the number of faults per second.
        """
        seconds = in_seconds(seconds)
        if seconds <= 0 or (rate is not None and rate <= 0):
            raise ValueError("chaos: seconds and rate must be greater than 0")
        for kind in kinds or ():
            self._require_known("kind of fault", kind, CHAOS_KINDS + LASTING_KINDS)
        until = self.now + seconds
        self._run.needs_recovery = True
        self._run.begin_chaos(seconds, kinds, rate)
        try:
            yield
            await self.sleep(max(0.0, until - self.now))
        finally:
            self.heal()

    # --- assertions ---

    def assert_exactly_once(self, topic: str, found: Iterable[Hashable], *, by: By = "key") -> None:
        """Assert that `found` has every committed event of the topic once, and nothing else.

        `by` says how `found` identifies an event: by "key", "revision" or "event_id", or by the
        result of a function. Call this after `settle`.
        """
        __tracebackhide__ = True
        problem = expectations.exactly_once_problem(
            topic, *self._subject(topic, found, by), self._run.describe_event
        )
        if problem is not None:
            raise AssertionError(problem)

    def assert_in_order(
        self,
        topic: str,
        found: Iterable[Hashable],
        *,
        by: By = "revision",
        per_key: bool = True,
    ) -> None:
        """Assert that `found` is in log order: per key, which is the guarantee, or across all keys.
        A repeated item counts at its first position."""
        __tracebackhide__ = True
        problem = expectations.order_problem(
            topic, *self._subject(topic, found, by), per_key=per_key
        )
        if problem is not None:
            raise AssertionError(problem)

    def _subject(
        self, topic: str, found: Iterable[Hashable], by: By
    ) -> tuple[list[Event], list[Hashable], Callable[[Event], Hashable]]:
        __tracebackhide__ = True
        events = self.events(topic)
        if not events:
            raise AssertionError(expectations.empty_topic_message(topic, self._run.log))
        return events, list(found), expectations.identify(by, self._run.cluster_id)

    # --- names ---

    def _machine(self, node: str) -> Machine:
        self._require_known("node", node, self._run.names)
        return self._run.machines[node]

    def _process(self, name: str) -> Machine | Program:
        """Return the node, or the newest program, with this name."""
        programs = {program.name: program for program in self._run.programs}
        kind = "node or program" if programs else "node"
        self._require_known(kind, name, [*self._run.names, *programs])
        return programs.get(name) or self._run.machines[name]

    def _host(self, name: str) -> str:
        process = self._process(name)
        return process.host if isinstance(process, Program) else name

    def _at_least_one(self, nodes: Sequence[str]) -> Sequence[str]:
        if not nodes:
            raise ValueError(f"which node? There are {', '.join(self._run.names)}")
        return nodes

    @staticmethod
    def _require_known(kind: str, name: str, names: Sequence[str]) -> None:
        if name not in names:
            nearest = closest(str(name).lower(), names)
            hint = f' (did you mean "{nearest}"?)' if nearest else ""
            known = ", ".join(names) or "none"
            raise ValueError(f'no {kind} has the name "{name}"{hint}; there are: {known}')

    def _crash(self, names: Sequence[str], *, power: bool) -> None:
        self._run.needs_recovery = True
        for process in [self._process(name) for name in self._at_least_one(names)]:
            if isinstance(process, Program):
                process.crash(power=power)
            else:
                self._run.stage.crash(process.name, power=power)
