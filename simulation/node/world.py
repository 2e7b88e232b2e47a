"""One run of whole nodes: a safety phase with faults, then a recovery phase without them.

With the workload `liveness`, a liveness phase comes between them, in which only a quorum is healed.

The seed decides everything: sizes and speeds, workloads, faults and their times, latencies, and the
order of tasks. The trace records what clients, faults and nodes do, in virtual time. Its hash is
the run's fingerprint.

A *workload* (workloads/) is a set of clients and handlers with the checks for one feature. The
*registers* workload, which reads and writes single keys, always runs. In the recovery phase every
workload must finish in time. The nodes' logs and states are then compared with each other, and with
the *plain* state, which applies the same entries without optimizations.
"""

import os
import tempfile
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from random import Random

import trio

from cluster.core.machine.corruption import CorruptState
from cluster.core.raft.log import CorruptLog, ForgottenEntries, StorageFailed
from cluster.core.storage.datadir import DataDirError
from cluster.features.erasure.events import erased_data
from simulation.faults import draw_fault_schedule
from simulation.history import History, Kind
from simulation.limits import NODE_LIMITS, draw_limits, overridden
from simulation.node.determinism import Scheduler
from simulation.node.environment import Environment
from simulation.node.faults import NodeFaults
from simulation.node.hosts import are_in_sync
from simulation.node.machine import Machine
from simulation.node.models.deduplication import SHORT_WINDOWS
from simulation.node.models.plain import PlainState, check_caches
from simulation.node.sqlite_disk import SimulatedDisks
from simulation.node.workloads import Workload
from simulation.node.workloads.access.quotas import Quotas
from simulation.node.workloads.access.races import Races
from simulation.node.workloads.access.revocations import Revocations
from simulation.node.workloads.access.tokens import Tokens
from simulation.node.workloads.access.vetoes import Vetoes
from simulation.node.workloads.events.consumer_clients import Competing, Partitioned
from simulation.node.workloads.events.delayed import DelayedEvents
from simulation.node.workloads.events.publishers import Publishers
from simulation.node.workloads.events.redeliveries import Redeliveries
from simulation.node.workloads.events.replays import Replays
from simulation.node.workloads.events.requests import Requests
from simulation.node.workloads.events.retention import Retention
from simulation.node.workloads.events.subscribers import Subscribers
from simulation.node.workloads.events.viewers import Viewers
from simulation.node.workloads.forwarding.forwards import Forwards
from simulation.node.workloads.handlers.controls import Controls
from simulation.node.workloads.handlers.hook_workers import HookWorkers
from simulation.node.workloads.handlers.hooks import Handlers
from simulation.node.workloads.handlers.mirrors import Mirrors
from simulation.node.workloads.handlers.policies import Policies
from simulation.node.workloads.handlers.programs import Programs
from simulation.node.workloads.handlers.scopes import Scopes
from simulation.node.workloads.handlers.series import SeriesWorkload
from simulation.node.workloads.interference import Resends, Rollbacks
from simulation.node.workloads.jobs.contended_jobs import ContendedJobs
from simulation.node.workloads.jobs.event_jobs import EventJobs
from simulation.node.workloads.jobs.job_handlers import JobHandlers
from simulation.node.workloads.jobs.jobs import Jobs
from simulation.node.workloads.jobs.live_output import LiveOutput
from simulation.node.workloads.jobs.queues import Queues
from simulation.node.workloads.jobs.schedule_files import ScheduleFiles
from simulation.node.workloads.jobs.schedules import Schedules
from simulation.node.workloads.jobs.workflows import Workflows
from simulation.node.workloads.keys.etcd import Etcd
from simulation.node.workloads.keys.leases import LeasesWorkload
from simulation.node.workloads.keys.locks import Locks
from simulation.node.workloads.keys.registers import Registers
from simulation.node.workloads.keys.ring import Ring
from simulation.node.workloads.keys.shared_keys import SharedKeys
from simulation.node.workloads.keys.transactions import Transactions
from simulation.node.workloads.keys.ttl import Ttl
from simulation.node.workloads.liveness.workload import Liveness, with_liveness
from simulation.node.workloads.maintenance import damage
from simulation.node.workloads.maintenance.defrags import Defrags
from simulation.node.workloads.maintenance.erasures import Erasures
from simulation.node.workloads.maintenance.operator import Operator
from simulation.node.workloads.webhooks.incoming_webhooks import IncomingWebhooks
from simulation.node.workloads.webhooks.webhooks import WebhooksWorkload
from simulation.options import Options
from simulation.trace import Trace
from simulation.true_time import EPOCH_MS
from simulation.violation import Violation
from tremula.events.event import Event
from tremula.runtime.loading.registry import Registry
from tremula.runtime.tasks.callables import errors_in

DISK_ERRORS = (StorageFailed, CorruptLog, CorruptState, DataDirError, ForgottenEntries)
"""The only errors with which a node may exit when its disk is full, failing or corrupt."""
CHECK_EVERY_S = 0.25
TMPFS_DIRECTORY = next((folder for folder in ("/dev/shm",) if os.access(folder, os.W_OK)), None)
"""A RAM disk for cheap files. The simulated disks decide what survives a crash."""
RECOVERY_S = 30.0
"""The virtual time within which the cluster must recover after the faults."""
CLOCK_OFF_MS_MAX = 2_000
"""The tolerance for the cluster's clock, because clock readings take time to arrive."""

WORKLOADS: dict[str, Callable[[World, Random], Workload]] = {
    "again": Replays,
    "competing": Competing,
    "controls": Controls,
    "policies": Policies,  # the position decides which seeds get it
    "deliveries": IncomingWebhooks,
    "erasures": Erasures,
    "defrags": Defrags,
    "etcd": Etcd,
    "event_jobs": EventJobs,
    "forwards": Forwards,
    "handlers": Handlers,
    "job_handlers": JobHandlers,
    "jobs": Jobs,
    "later": DelayedEvents,
    "leases": LeasesWorkload,
    "locks": Locks,
    "mirrors": Mirrors,
    "partitioned": Partitioned,
    "publishers": Publishers,
    "queues": Queues,
    "quotas": Quotas,
    "races": Races,
    "redeliveries": Redeliveries,
    "requests": Requests,
    "retained": Retention,
    "revocations": Revocations,
    "ring": Ring,
    "schedule_files": ScheduleFiles,
    "schedules": Schedules,
    "scopes": Scopes,
    "series": SeriesWorkload,
    "shared_keys": SharedKeys,
    "subscribers": Subscribers,
    "tokens": Tokens,
    "transactions": Transactions,
    "ttl": Ttl,
    "vetoes": Vetoes,
    "webhooks": WebhooksWorkload,
    "workflows": Workflows,
    "hook_workers": HookWorkers,
    "programs": Programs,
}
"""The workloads that a run may have in addition to the registers."""
NAMED_WORKLOADS: dict[str, Callable[[World, Random], Workload]] = {
    "contended_jobs": ContendedJobs,
    "live_output": LiveOutput,
    "viewers": Viewers,
    "damage": damage.Damage,
    "liveness": Liveness,
}
"""These run only if they are named. The last two need fixed members and their own limits."""
INTERFERENCE: dict[str, Callable[[World, Random], Workload]] = {
    "resends": Resends,
    "rollbacks": Rollbacks,
}
NEEDED_DEFAULTS = {
    # It checks when calls start. A full partition does not wait for a batch, and `priority` orders
    # only the handlers of one turn.
    "policies": (
        "limits.hooks.attempts_in_flight_max",
        "limits.hooks.completed_ahead_max",
        "limits.hooks.partition_events_max",
        "hooks.execution.membership.agenda:TURN_LANES_MAX",
    ),
    # A client's session must outlast its longest wait. The others would double the cost of a run.
    "liveness": (
        "cluster.core.machine.sessions:SESSION_IDLE_MS",
        "cluster.core.machine.machine:UNCOMMITTED_ENTRIES_MAX",
        "cluster.core.storage.comparison:PASS_EVERY_S",
        "cluster.core.storage.comparison:SLICE_BYTES",
    ),
}
"""The limits that no seed shrinks in a run with this workload."""
USES_MESSAGE_IDS = frozenset(("deliveries", "forwards", "later", "quotas", "requests"))
"""These workloads expect a message id to last for the whole run."""
INCOMPATIBLE = frozenset(("erasures", "event_jobs"))
"""These cannot run together, because the model of `event_jobs` expects intact jobs."""
BESIDE_LIVENESS = ("handlers", "jobs", "locks", "programs", "subscribers", "transactions", "ttl")
"""Sweeps combine these with the liveness phase, during which they cost little."""
ROUND_SEEDS = 8
"""Every workload runs in each round of this many consecutive seeds."""


class World(Environment):
    """A cluster of production nodes with its clients and faults. `run` simulates it."""

    def __init__(
        self,
        seed: int,
        nodes: int = 3,
        *,
        options: Options | None = None,
        workloads: tuple[str, ...] | None = None,
        kept: Collection[int] | None = None,
        trace: Trace | None = None,
    ) -> None:
        self.seed = seed
        random = Random(f"{seed}/{nodes}")
        options = options or _draw_options(random, seed, nodes, workloads)
        initial_members = [chr(ord("a") + number) for number in range(nodes)]
        super().__init__(random, options, initial_members, trace or Trace())
        self.registers = Registers(self, self.fork_random())
        known = WORKLOADS | NAMED_WORKLOADS
        self.workloads: list[Workload] = [
            self.registers,
            *(known[name](self, self.fork_random()) for name in self.options.workloads),
        ]
        if self.has_operator:
            self.workloads.append(Operator(self, self.fork_random()))
        self.fault_schedule = draw_fault_schedule(self.fork_random(), self.options)
        self.faults = NodeFaults(self.stage, self.fault_schedule, kept)
        for name in options.interference:
            self.workloads.append(INTERFERENCE[name](self, self.fork_random()))
        self.virtual_s = 0.0
        self._problem: Exception | None = None
        self._plain: PlainState | None = None  # only during the run

    @property
    def history(self) -> History:
        """The requests and responses of the register clients."""
        return self.registers.history

    @property
    def acknowledged(self) -> int:
        return self.registers.count(Kind.WRITE)

    @property
    def reads(self) -> int:
        return self.registers.count(Kind.READ)

    def record(self, who: str, what: str) -> None:
        self.virtual_s = trio.current_time()
        super().record(who, what)

    # --- the run ---

    def run(self) -> None:
        """Simulate the whole run. Raise Violation, or the error of a node or client."""
        with (
            tempfile.TemporaryDirectory(prefix="tremula-", dir=TMPFS_DIRECTORY) as folder,
            SimulatedDisks.installed() as disks,
            overridden(self.options.limits),
        ):
            disks.seed(self.fork_random())
            scheduler = Scheduler()
            models = [model for workload in self.workloads for model in workload.models]
            self._plain = PlainState(self.observer, models)
            try:
                scheduler.run(self.seed, lambda: self._run(Path(folder), disks, scheduler))
            finally:
                self._plain.connection.close()
                self.observer.raise_violation()  # the first violation explains the most

    async def _run(self, folder: Path, disks: SimulatedDisks, scheduler: Scheduler) -> None:
        async with trio.open_nursery() as nursery:
            self.build(folder, disks, scheduler, nursery)
            try:
                await self._run_phases()
            finally:
                self.trace.is_over = True
            await self.end()
        if self._problem is not None:
            raise self._problem

    async def _run_phases(self) -> None:
        for name in self.initial_members:
            self.add(name).start()
        self.machines[self.initial_members[0]].clock_off_ms = self.options.clock_skew_ms
        self.site.observer.true_time.off_ms = self.options.clocks_off_ms
        for workload in self.workloads:
            workload.begin(self.site.nursery)
        self.faults.begin()
        await self._safety_phase()
        for workload in self.workloads:
            if isinstance(workload, Liveness):
                await self._liveness_phase(workload)
        await self._recovery_phase()
        self.observer.check_final()
        self._check()
        self._check_shortcuts()
        self.virtual_s = trio.current_time()

    def add(self, name: str, *, joins: bool = False) -> Machine:
        """Add a machine whose node is an initial member, or joins the cluster."""
        machine = self.add_machine(
            Machine(name, self.site, self.initial_members, self.fork_random(), joins=joins)
        )
        machine.options = self.options
        machine.hook_settings["keep_jobs"] = "1h"  # as a queue's, which is all that the model knows
        machine.registry = Registry()
        for workload in self.workloads:
            workload.register(machine, machine.registry)
        return machine

    async def _safety_phase(self) -> None:
        until = trio.current_time() + self.options.safety_s
        while trio.current_time() < until:
            await trio.sleep(CHECK_EVERY_S)
            self._check_nodes()

    async def _liveness_phase(self, liveness: Liveness) -> None:
        quorum = liveness.choose_quorum()
        self.faults.heal_only(quorum)
        self.record("world", f"only {', '.join(quorum)} are healed")
        self.is_in_liveness_phase = True
        await self._wait_until(liveness.has_quorum, "the quorum is connected", quorum)
        await self._wait_until(liveness.is_deployed, "the quorum has the probes' hook", quorum)
        liveness.begin_probes()
        while not liveness.is_done():
            await self._supervise(quorum)
        self.is_in_liveness_phase = False

    async def _recovery_phase(self) -> None:
        self.faults.heal_all()
        self.record("world", "the faults are over")
        for workload in self.workloads:
            workload.stop()
        for workload in self.workloads:
            name = type(workload).__name__
            await self._wait_until(workload.is_done, f"{name} are done")
        # A workload that finished late may have created work for one that finished early.
        await self._wait_until(
            lambda: all(workload.is_done() for workload in self.workloads), "all workloads are done"
        )
        responses = self.observer.responses
        responses.require_all()
        what = f"a response to each of {responses.missing()}"
        await self._wait_until(lambda: not responses.missing(), what)
        await self._wait_until(self._is_leader_clock_correct, "the cluster's clock is right")
        await self._wait_until(
            lambda: are_in_sync(self.members()), "all nodes are at one applied index under a leader"
        )

    def _check_nodes(self) -> None:
        """Check the invariants, and that a node exits by itself only after a disk fault."""
        self.observer.raise_violation()
        self._check_models()
        for machine in self.machines.values():
            if machine.problem is not None:
                problem = next(errors_in(machine.problem))
                if not (machine.may_fail and isinstance(problem, DISK_ERRORS)):
                    raise Violation(f"{machine.name} exited by itself: {problem!r}") from problem
                self.record(machine.name, f"ended: {type(problem).__name__}")
                machine.problem = None

    async def _supervise(self, names: Collection[str]) -> None:
        """Check all nodes, restart these if they have exited, and let some time pass."""
        self._check_nodes()
        for name in names:
            self.machines[name].start()
        await trio.sleep(CHECK_EVERY_S)

    async def _wait_until(
        self, condition: Callable[[], bool], what: str, names: Collection[str] = ()
    ) -> None:
        """Wait until the condition holds and these nodes are up, by default all."""
        names = names or self.machines.keys()
        with trio.move_on_after(RECOVERY_S):
            while not (all(self.machines[name].is_up for name in names) and condition()):
                await self._supervise(names)
            return
        if down := [name for name in names if not self.machines[name].is_up]:
            what = f"{what} (the nodes {down} are down or still stopping)"
        raise Violation(f"not within {RECOVERY_S:.0f} s after the faults: {what}")

    def fail(self, problem: Exception) -> None:
        self._problem = self._problem or problem
        self.site.nursery.cancel_scope.cancel()

    # --- invariants ---

    def _is_leader_clock_correct(self) -> bool:
        """Return whether the leader's clock is right.

        Event times may stand still if it was ahead.
        """
        leader = self.leader()
        if leader is None or leader.node is None:
            return False
        clock_ms = leader.core.clock.steady_now(trio.current_time()) + leader.node.machine.offset_ms
        return abs(clock_ms - EPOCH_MS - self.time_s() * 1000) < CLOCK_OFF_MS_MAX

    def _check_models(self) -> None:
        assert self._plain is not None, "the run has begun"
        self._plain.catch_up()

    def _check_shortcuts(self) -> None:
        """Check that the nodes' caches and fast paths have changed no outcome."""
        assert self._plain is not None, "the run has begun"
        self._plain.compare(self.final_node())
        for machine in self.members():
            assert machine.node is not None, "checked when all agree"
            check_caches(machine.node)

    def _check(self) -> None:
        digests = {}
        logs: dict[str, list[Event]] = {}
        for machine in self.members():
            name = machine.name
            assert machine.node is not None, "checked when all agree"
            digests[name] = machine.node.machine.digest.hex()
            logs[name] = machine.node.read_events(1, 1 << 30, 1 << 40)
        if len(set(digests.values())) != 1:
            raise Violation(f"the states differ: {digests}")
        for name, events in logs.items():
            self._check_log(name, events)
        first, *others = logs
        for name in others:
            if logs[name] != logs[first]:
                raise Violation(f"the log of {name} differs from that of {first}")
        times = [event.wall_ms for event in self.archive.events]
        if times != sorted(times):
            raise Violation("time went backwards in the log")
        self._check_models()
        for workload in self.workloads:
            workload.check(self.archive.events)

    def _check_log(self, name: str, log: list[Event]) -> None:
        """Check that a log has exactly the applied events, except those retention may remove."""
        kept = dict.fromkeys(event.revision for event in log)
        applied = self.archive.events
        expected = [event for event in applied if event.revision in kept]
        if self.has_erasures:
            expected, log = [*map(_as_erased, expected)], [*map(_as_erased, log)]
        if expected != log:
            raise Violation(
                f"the log of {name} has a duplicate, or differs from the applied events"
            )
        for event in applied:
            if event.revision not in kept and event.topic not in self.trimmed_topics:
                raise Violation(f"the log of {name} has a gap: {event} is missing")


def _as_erased(event: Event) -> Event:
    """Return the part of an event that no erasure changes."""
    return event._replace(data=erased_data(event.topic, event.data), size_bytes=0)


def _draw_options(
    random: Random, seed: int, nodes: int, workloads: tuple[str, ...] | None
) -> Options:
    # The sample of workloads is replaced. It is taken from a list of fixed length, so that a new
    # workload changes nothing else that a seed draws, and seeds pinned in tests stay valid.
    options = Options.draw_node(random, nodes, NodeFaults.KINDS, [""] * 13)
    if workloads is None:
        workloads = _choose_workloads(seed, nodes)
    needed = [name for workload in workloads for name in NEEDED_DEFAULTS.get(workload, ())]
    limits = {name: values for name, values in NODE_LIMITS.items() if name not in needed}
    variation = Random(f"variation/{seed}/{nodes}")  # separate, for the same reason
    options = replace(
        options,
        workloads=workloads,
        burst_s=variation.choice([0.0, 0.2, 0.5]),
        interference=tuple(name for name in INTERFERENCE if variation.random() < 0.5),
        limits=draw_limits(variation, limits),
    )
    if "liveness" in workloads:
        options = with_liveness(options, Random(f"liveness/{seed}/{nodes}"))
    if "damage" in workloads:
        return replace(options, limits={**options.limits, **damage.LIMITS}, membership_rate=0.0)
    may_expire = "publishers" in workloads and USES_MESSAGE_IDS.isdisjoint(workloads)
    if may_expire and variation.random() < 0.75:
        return replace(options, limits={**options.limits, **SHORT_WINDOWS})
    return options


def _choose_workloads(seed: int, nodes: int) -> tuple[str, ...]:
    """Distribute all workloads over the seeds of a round, reshuffled for each round.

    An even split keeps runs cheap, because a run's cost grows faster than its number of workloads.
    """
    round_number, position = divmod(seed, ROUND_SEEDS)
    shuffled = Random(f"{round_number}/{nodes}").sample(list(WORKLOADS), len(WORKLOADS))
    at = shuffled.index("erasures")
    if (at - shuffled.index("event_jobs")) % ROUND_SEEDS == 0:  # see INCOMPATIBLE
        other = at - 1 if at else 1
        shuffled[at], shuffled[other] = shuffled[other], shuffled[at]
    return tuple(sorted(shuffled[position::ROUND_SEEDS]))


def choose_small_subsets(seed: int) -> list[tuple[str, ...]]:
    """Return the next workload alone, and for every second seed one more selection.

    That is in turn two or three random workloads, and the liveness phase.

    Some limits and checks apply only in the absence of other workloads, and the traffic of a
    large mix can hide a missed wake-up.
    """
    names = list(WORKLOADS)
    subsets: list[tuple[str, ...]] = [(names[seed % len(names)],)]
    random = Random(f"subset/{seed}")
    few = random.sample(names, random.randint(2, 3))
    if seed % 8 == 3:
        subsets.append(("liveness",))
    elif seed % 8 == 7:
        subsets.append(tuple(sorted(("liveness", random.choice(BESIDE_LIVENESS)))))
    elif seed % 2 and not INCOMPATIBLE.issubset(few):
        subsets.append(tuple(sorted(few)))
    return subsets
