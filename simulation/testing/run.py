"""One run of a scenario: production nodes with the user's hooks, on virtual time.

The seed decides everything: latencies, fsync times, random faults and the order of tasks. The
scenario sees the run through `Cluster` (cluster.py).

A *scenario* is the async function that a user's test passes to the `simulated_cluster` fixture.
`outside` has the test's fakes of external systems, and a *program* is a client process that the
scenario spawns.

`play` starts the nodes, waits until the handlers own their partitions, and runs the scenario.
Meanwhile `_poll` copies the log and looks for broken invariants. The first error from any source
ends the run, and `play` raises it. The other public methods mostly serve `Cluster`.
"""

import math
import random as global_random
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import apsw
import trio

from cluster.core.config import NodeConfig
from cluster.core.node.node import Ports
from cluster.core.system.logs import NodeLog
from cluster.features.workflows import background as workflows
from hooks.configuration.definition import HandlerDefinition
from hooks.control import key_progress
from hooks.execution.membership.roster import NodeInfo, is_in_scope
from pubsub import group_reads
from pubsub.jobs import queues
from simulation.faults import ScheduledFault, draw_fault_schedule
from simulation.node.determinism import Scheduler
from simulation.node.faults import NodeFaults
from simulation.node.hosts import Hosts, are_in_sync
from simulation.node.machine import Machine
from simulation.node.sqlite_disk import SimulatedDisks
from simulation.options import Options
from simulation.testing.callbacks import restoring_globals
from simulation.testing.failure_report import FailureReport
from simulation.testing.handler_host import HandlerHost, HostPolicy
from simulation.testing.handlers import AttemptRecorder, HookModules
from simulation.testing.loop_choice import loop_used_by
from simulation.testing.outside import ExternalSystems
from simulation.testing.programs import Main, Program
from tremula.client import TrioClient
from tremula.errors import unwrap_single
from tremula.events.event import Event
from tremula.jobs.states import SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import errors_in

READY_S = 30.0
"""Virtual seconds within which the cluster must form and its handlers must own their partitions."""
CHAOS_KINDS = tuple(kind for kind in NodeFaults.KINDS if kind != "rot")
"""The faults for a user's cluster.

Disk corruption is excluded, because no operator replaces the disk.
"""
# `settle` waits for workflow runs that wake within this time, which covers the default backoffs of
# a step.
SOON_MS = 15_000
POLL_S = 0.02
"""Virtual seconds between two polls of the nodes."""


class ScenarioRun(Hosts):
    """One run. Its observer checks Tremula's own invariants throughout."""

    def __init__(
        self,
        seed: str,
        labels: Mapping[str, Mapping[str, str]],
        modules: HookModules,
        outside: Mapping[str, object],
        loop: Loop,
        callbacks: bool | None,
    ) -> None:
        """`labels` has an entry for every node, by name. `loop` is that of the scenario."""
        random = Random(seed)
        drawn = Random(random.getrandbits(64))
        options = Options.draw_node(drawn, len(labels), CHAOS_KINDS, ["hooks"])
        self.report = FailureReport(list(labels))
        super().__init__(random, options, list(labels), self.report.trace)
        self.labels = labels
        self.modules = modules
        self.attempts = AttemptRecorder(self.record, lambda: self.now)
        self.loop = loop
        self.policy = HostPolicy(scenario_loop=loop, callbacks=callbacks)
        self.outside = ExternalSystems(outside, self.fork_random(), self, loop)
        self.faults = NodeFaults(self.stage, [])
        self.log: list[Event] = []  # as far as any node has applied it
        self.crashes: list[tuple[str, float]] = []  # crashes, without clean stops
        self.problem: BaseException | None = None
        self.cluster_id = ""
        self.is_over = False
        self._scope = trio.CancelScope()
        self.programs: list[Program] = []  # also those that have ended
        self.skipped_s = 0.0
        self.crashed_s = 0.0  # the last crash, on trio's clock
        self.needs_recovery = False  # each fault that the scenario asks for sets it
        self.time_limit = trio.CancelScope()
        self._clients = 0
        self._scenario_clients: list[TrioClient] = []

    # --- life cycle ---

    def play[C, T](self, cluster: C, scenario: Callable[[C], Awaitable[T]], limit_s: float) -> T:
        """Simulate the run. Raise the scenario's error, or any other that occurred meanwhile."""
        __tracebackhide__ = True
        state = global_random.getstate()
        global_random.seed(self.random.getrandbits(64))  # handlers may use it
        results: list[T] = []
        scheduler = Scheduler()

        async def main() -> None:
            __tracebackhide__ = True
            async with trio.open_nursery() as nursery:
                self.build(Path(folder), disks, scheduler, nursery)
                self._start()
                try:
                    with self._scope:
                        await self._begin()
                        play = self.outside.run_on(self.loop, partial(scenario, cluster))
                        results.append(await self._run_with_timeout(limit_s, play))
                except BaseException as problem:
                    if any(isinstance(each, trio.Cancelled) for each in errors_in(problem)):
                        raise
                    self.fail(problem)
                await self._end()

        try:
            with (
                tempfile.TemporaryDirectory(prefix="tremula-") as folder,
                SimulatedDisks.installed() as disks,
                restoring_globals(self.modules.shared_callbacks),
            ):
                disks.seed(self.fork_random())
                scheduler.run(self.random.getrandbits(64), main)
        finally:
            global_random.setstate(state)
        if self.problem is not None:
            for note in self.policy.notes.values():
                self.problem.add_note(note)
            raise self.problem
        return results[0]

    def fail(self, problem: BaseException) -> None:
        """End the run with this error, unless an earlier one has ended it."""
        self.problem = self.problem or unwrap_single(problem)
        self._scope.cancel()

    def _start(self) -> None:
        low_s, spread_s = self.options.latency_s
        sync_s, sync_spread_s = self.options.fsync_s
        self.report.option_lines.append(
            f"nodes {', '.join(self.initial_members)}; latency {low_s:g} to {low_s + spread_s:g} "
            "s; "
            f"a sync takes {sync_s:g} to {sync_s + sync_spread_s:g} s"
        )
        for name in self.initial_members:
            self.add_machine(_HookMachine(name, self)).start()
        self.site.nursery.start_soon(self._poll)

    async def _begin(self) -> None:
        """Wait for a leader, and until every node has its share of each handler's partitions."""
        with trio.move_on_after(READY_S):
            while not self.handlers_are_ready():  # noqa: ASYNC110 - on virtual time
                await trio.sleep(POLL_S)
            return
        raise AssertionError(f"the cluster was not ready within {READY_S:.0f} virtual s")

    async def _run_with_timeout[T](self, limit_s: float, scenario: Awaitable[T]) -> T:
        __tracebackhide__ = True
        with trio.move_on_after(limit_s) as self.time_limit:
            return await scenario
        raise AssertionError(f"the scenario did not finish within {limit_s:.0f} virtual s")

    async def _end(self) -> None:
        self.read_log()
        self._check_invariants()
        self.report.ended_s = trio.current_time()
        self.is_over = True
        for program in self.programs:
            program.discard()
        await self.end()

    async def _poll(self) -> None:
        """Follow the log, and detect nodes that exit by themselves."""
        while True:
            self.read_log()
            self._check_invariants()
            for machine in self.machines.values():
                problem, machine.problem = machine.problem, None
                if problem is None:
                    continue
                self.record(machine.name, f"ended: {type(problem).__name__}")
                if not machine.may_fail:
                    self.fail(problem)
            await trio.sleep(POLL_S)

    def _check_invariants(self) -> None:
        if self.observer.violation is not None:
            self.fail(self.observer.violation)

    # --- queries ---

    @property
    def now(self) -> float:
        """Seconds since the run began, including skipped ones, which trio's clock omits."""
        return trio.current_time() + self.skipped_s

    def last_fault_s(self) -> float:
        """Return the latest crash, start of a cut, end of a freeze or `heal`, on trio's clock."""
        if not self.needs_recovery:
            return -math.inf  # `settle` heals too, but there was nothing to recover from
        return (
            max(
                self.crashed_s,
                *self.site.links.cut.values(),
                *(machine.frozen_until_s for machine in self.machines.values()),
                *(program.stalled_until_s for program in self.programs),
            )
            or -math.inf
        )

    def renewed_leases(self) -> list[int]:
        """Return the leases and locks that a client which can reach the cluster keeps alive."""
        cut = self.site.links.cut
        clients = self._scenario_clients + [
            program.client
            for program in self.programs
            if program.is_running and program.client is not None
            if any((program.host, name) not in cut for name in self.names)
        ]
        return [lease.id for client in clients for lease in client.open_leases]

    def read_log(self) -> None:
        """Read the log as far as any live node has applied it."""
        serving = [
            each.node for each in self.machines.values() if each.is_connected and each.has_core
        ]
        nodes = [node for node in serving if node is not None]
        newest = max(nodes, key=lambda node: node.machine.revision, default=None)
        read_to = self.log[-1].revision if self.log else 0
        if newest is None or newest.machine.revision <= read_to:
            return
        self.cluster_id = newest.cluster_id or ""
        for event in newest.read_events(read_to + 1, 1 << 30, 1 << 40):
            self.log.append(event)
            self.record("log", f"{event.revision} {event.topic} {event.key or ''}".rstrip())

    def is_in_sync(self) -> bool:
        """Return whether all nodes are up, at the same applied index, and under one leader."""
        machines = self.machines.values()
        return all(machine.is_connected for machine in machines) and are_in_sync(machines)

    def handlers_are_ready(self) -> bool:
        """Return whether each handler has a member on each eligible node, and owned partitions."""
        return self.is_in_sync() and all(map(self._is_ready, self.modules.definitions))

    def _is_ready(self, handler: HandlerDefinition) -> bool:
        """Return whether the handler's groups and job queue have the members its scope implies."""
        if handler.queue is not None and not self._has_workers(handler, handler.queue):
            return False
        if not handler.gets_events:
            return True
        leader = self.leader()
        members = dict.fromkeys(self._groups(handler), 0)
        for name, labels in self.labels.items():
            leads = leader is not None and leader.name == name
            here = NodeInfo(name=name, labels=labels, is_leader=leads)
            members[handler.group_of(name)] += is_in_scope(handler, here)
        described = self._describe_groups(handler)
        return len(described) == len(members) and all(
            len(group["members"]) == members[group["name"]]
            and all(
                partition["owner"] and not partition["next_owner"]
                for partition in group["partitions"]
            )
            for group in described
        )

    def _has_workers(self, handler: HandlerDefinition, queue: str) -> bool:
        wanted = sum(
            is_in_scope(handler, NodeInfo(name=name, labels=labels, is_leader=False))
            for name, labels in self.labels.items()
        )
        group = group_reads.describe(self._connection(), QUEUE_PREFIX + queue)
        return group is not None and len(group["members"]) >= wanted

    def unhandled(self) -> list[str]:
        """Describe the handlers' unfinished work. Call this only when all nodes agree."""
        self.read_log()
        found: list[str] = []
        for handler in self.modules.definitions:
            if handler.keys is not None:
                found += self._unhandled_keys(handler)
            matching = [
                e.revision for e in self.log if handler.pattern.matches(to_delivery(e).topic)
            ]
            partitions = [
                p for group in self._describe_groups(handler) for p in group["partitions"]
            ]
            floor = min((int(partition["floor"]) for partition in partitions), default=0)
            if matching and floor < matching[-1]:
                found.append(
                    f"{handler.name}: done with every event up to revision {floor}, "
                    f"not up to {matching[-1]}"
                )
                own = (each for each in self.attempts.all if each.handler == handler.name)
                failed = [each for each in own if each.outcome not in ("returned", "running")]
                found += [f"its last failure: {each}" for each in failed[-1:]]
        ours = {handler.queue for handler in self.modules.definitions}
        for queue in queues.listing(self._connection()):
            unfinished = queue["waiting"] + queue["running"] - self._resting_runs(queue["queue"])
            if queue["queue"] in ours and unfinished:
                advice = "`advance` past any delay or backoff"
                found.append(f"queue {queue['queue']}: {unfinished} jobs are unfinished ({advice})")
        return found

    def _unhandled_keys(self, handler: HandlerDefinition) -> Iterator[str]:
        for group in self._groups(handler):
            progress = key_progress.describe(self._connection(), group)
            if progress is None or progress["is_listing"]:
                yield f"{handler.name}: its pass over the keys is not finished"
            elif progress["failing"]:
                yield f"{handler.name}: {progress['failing']} keys are failing"

    def _resting_runs(self, queue: str) -> int:
        """Count a queue's suspended workflow runs, unless some run is about to wake."""
        connection = self._connection()
        due_ms = workflows.next_due(connection)
        machine = self.leader()
        assert machine is not None, "all nodes agree"
        if (
            due_ms is not None
            and due_ms < machine.core.clock.steady_now(trio.current_time()) + SOON_MS
        ):
            return 0
        suspended = connection.execute(
            "SELECT count(*) FROM jobs JOIN consumer_groups AS g ON g.id = group_id"
            " WHERE g.name = ? AND state = ? AND due_ms IS NULL"
            " AND jobs.id NOT IN (SELECT job FROM conflict_queues WHERE is_waiting)",
            (QUEUE_PREFIX + queue, SCHEDULED),
        )
        return int(suspended.get)

    def dead_letters(self, handler: HandlerDefinition) -> dict[int, str]:
        """Return the errors of the handler's dead events and jobs, by revision or job id."""
        found: dict[int, str] = {}
        queue = [] if handler.queue is None else [QUEUE_PREFIX + handler.queue]
        for group in [*self._groups(handler), *queue]:
            last = 0
            while page := group_reads.dead_letters(self._connection(), group, last):
                found |= {int(letter["revision"]): str(letter["error"]) for letter in page}
                last = int(page[-1]["revision"])
        return found

    def _groups(self, handler: HandlerDefinition) -> list[str]:
        """Return the handler's consumer groups: one, or one per node with scope `node`."""
        return list(dict.fromkeys(handler.group_of(name) for name in self.names))

    def _describe_groups(self, handler: HandlerDefinition) -> list[dict[str, Any]]:
        """Describe those of the handler's groups that exist."""
        connection = self._connection()
        found = [group_reads.describe(connection, group) for group in self._groups(handler)]
        return [group for group in found if group is not None]

    def _connection(self) -> apsw.Connection:
        """Return the state connection of a running node."""
        for machine in self.machines.values():
            if machine.is_connected and machine.has_core and machine.node is not None:
                return machine.node.machine.connection
        raise AssertionError("no node is running: restart one first")

    def describe_event(self, event: Event) -> list[str]:
        """Describe every attempt at an event, and what happened to the node that made it."""
        lines: list[str] = []
        for attempt in self.attempts.all:
            if attempt.revision != event.revision:
                continue
            died_s = min(
                (at for name, at in self.crashes if name == attempt.node and at > attempt.began_s),
                default=None,
            )
            ended_s = attempt.ended_s
            if died_s is not None and ended_s is not None and died_s > ended_s:
                lines.append(f"{attempt}; {attempt.node} died {died_s - ended_s:.3f} s later")
            else:
                lines.append(str(attempt))
        return lines

    # --- faults and clients ---

    def heal(self) -> None:
        """Undo all faults: open all links, repair all disks and start all nodes."""
        self.outside.crash_probability = 0.0
        self.outside.traps.clear()
        self.faults.heal_all()
        self.stage.skew_clock(0)
        for program in self.programs:
            program.freeze(0.0)
        self.site.links.set_cut(())
        self.site.links.delay_s.clear()

    def begin_chaos(self, seconds: float, kinds: Sequence[str] | None, rate: float | None) -> None:
        """Schedule faults at random times within the next `seconds`."""
        random = self.fork_random()
        options = Options.draw_node(random, len(self.names), CHAOS_KINDS, ["hooks"])
        options = replace(options, safety_s=seconds, fault_rate=rate or options.fault_rate)
        if kinds is not None:
            options = replace(options, faults={kind: random.uniform(0.2, 1.0) for kind in kinds})
        strikes: list[ScheduledFault] = draw_fault_schedule(random, options)
        self.outside.crash_probability = random.choice((0.0, 0.1, 0.3))
        weights = ", ".join(f"{kind} {weight:.2f}" for kind, weight in options.faults.items())
        self.report.option_lines += [
            f"chaos at {trio.current_time():.3f} s for {seconds:g} s, "
            f"{options.fault_rate:g} faults a second of: {weights}",
            "  a node crashes during an external call with probability "
            f"{self.outside.crash_probability:g}",
            *(f"  {strike}" for strike in strikes),
        ]
        self.faults = NodeFaults(self.stage, strikes)
        self.faults.begin()

    @asynccontextmanager
    async def client(self) -> AsyncIterator[TrioClient]:
        """Open a client whose links to the nodes never fail."""
        self._clients += 1
        async with self.open_client(self._clients, self.fork_random()) as client:
            self._scenario_clients.append(client)
            yield client

    def spawn(self, name: str, main: Main) -> None:
        self._clients += 1
        self.programs.append(
            Program(self, name, self._clients, main, loop_used_by(main, self.loop))
        )


class _HookMachine(Machine):
    """A machine that loads fresh hook modules at each start."""

    def __init__(self, name: str, run: ScenarioRun) -> None:
        super().__init__(name, run.site, run.initial_members, run.fork_random())
        self.labels = run.labels[name]
        self._run = run
        self._host: HandlerHost | None = None

    def start(self) -> None:
        run = self._run
        if run.is_over:
            return
        if not self.is_alive:
            load = partial(run.modules.load, run.outside.proxies_for(self))
            self._host = HandlerHost(run, self, load, run.attempts, run.policy)
            self.registry = self._host.registry
        super().start()

    def crash(self, *, power: bool = False) -> None:
        if self.is_connected and not self._run.is_over:
            self._run.crashes.append((self.name, self._run.now))
            self._run.crashed_s = trio.current_time()
        if self._host is not None:
            self._host.loop.kill()
        super().crash(power=power)

    async def _serve(self, config: NodeConfig, ports: Ports, log: NodeLog) -> None:
        host = self._host
        assert host is not None, "`start` has made it"
        with closing(host.loop):
            await host.start_up()
            await super()._serve(config, ports, log)
            await host.shut_down()
