"""Keep a minority of the nodes faulty for a minute, and time the work of healthy clients.

A *probe* is one put, call, event, timer or job, on a key of its own. It starts on time, however
many others still wait. Hooks and jobs publish a *receipt* as their effect, and their probe ends
when a subscription gets that. So a probe sees only what a user sees.

One client starts on each node. It knows all nodes, and has the default options.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import count, permutations
from math import inf
from random import Random
from typing import Any, Final

import trio

from hooks.replicated import callable_hooks
from simulation.node.environment import Environment
from simulation.node.lasting_faults import INTERMITTENT_KINDS, LASTING_KINDS, SETTLES_AFTER_S
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.node.workloads.clients import Actor
from simulation.node.workloads.liveness import application
from simulation.node.workloads.liveness.application import NAME, TIMER_S, WORK_S
from simulation.node.workloads.liveness.bounds import (
    ATTEMPT,
    BOUNDS,
    FAILOVER_S,
    JOB_LEASE,
    OF_HOOKS,
    SESSION,
    SLOW_NODE,
    SUSPECTED_S,
)
from simulation.node.workloads.liveness.lost_workers import FAULTS, FUNCTIONS, LostWorker
from simulation.node.workloads.liveness.troubles import (
    FEW_DEAD_LETTERS,
    LIMITS,
    Troubles,
    draw_troubles,
)
from simulation.options import Options
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.runtime.loading.registry import Registry

NUMBER_FROM: Final = 7_100  # each client number identifies a simulated host
WORKERS: Final = (7_110, 7_111)
WORKERS_PROBABILITY: Final = 0.4  # otherwise the nodes run the application
TROUBLED_CLIENT: Final = 7_112
TROUBLES_PROBABILITY: Final = 0.4
LOST_WORKER_PROBABILITY: Final = 0.5
LOST_WORKER_TIMEOUT_S: Final = 180.0
LIVENESS_S: Final = 60.0
ONSET_S: Final = 1.5  # from the first probes to the lasting faults
PROBE_EVERY_S: Final = 0.6  # on average, over all clients
TIMEOUT_MS: Final = 60_000  # beyond every bound
NEED_OPERATOR: Final = ("rot", "move")
"""After these faults, a quorum may be unable to form without the other nodes."""
RARER_POLLS: Final[dict[str, Any]] = {
    "raft.heartbeat_ms": 100,
    "cluster.core.server.fetching:POLL_INTERVAL_S": 0.25,
    "cluster.core.server.fetching:RESPONSE_MARGIN_MS": 500,
    "cluster.core.storage.housekeeping:CHECKPOINT_EVERY_S": 8,
    "cluster.core.storage.indexing:POLL_INTERVAL_S": 2,
    "cluster.features.handlers.call_requests:_TICK_S": 0.1,
    "tremula.client.api.jobs.work.worker:POLL_INTERVAL_S": 0.25,
}
"""Idle nodes cost more than the probes. Most runs use these intervals, which change no timeout."""
RARER_POLLS_PROBABILITY: Final = 0.85


def with_liveness(options: Options, random: Random) -> Options:
    """Adapt a run's options to the phase: fixed members, and a short safety phase."""
    lasting_faults = random.choices(LASTING_KINDS, k=(options.nodes - 1) // 2)
    polls = RARER_POLLS if random.random() < RARER_POLLS_PROBABILITY else {}
    troubles = draw_troubles(random) if random.random() < TROUBLES_PROBABILITY else ()
    if troubles:  # they need most of the minute with the tightest bounds
        abrupt = [kind for kind, seconds in SETTLES_AFTER_S.items() if not seconds]
        lasting_faults = random.choices(abrupt, k=len(lasting_faults))
    limits = options.limits | polls | (LIMITS if troubles else {})
    if troubles and len(options.workloads) == 1:  # the others expect their dead letters to fit
        limits |= FEW_DEAD_LETTERS
    lost_worker = (random.choice(FAULTS), random.choice(FUNCTIONS))
    has_lost_worker = random.random() < LOST_WORKER_PROBABILITY
    has_lost_worker &= all(SETTLES_AFTER_S[kind] < inf for kind in lasting_faults)  # it waits
    return replace(
        options,
        clients=2,
        limits=limits,
        troubles=troubles,
        lost_worker=lost_worker if has_lost_worker else (),
        safety_s=options.safety_s / 3,
        faults={kind: share for kind, share in options.faults.items() if kind not in NEED_OPERATOR},
        compact_entries=5 * options.compact_entries,  # as many snapshots as in a shorter run
        membership_rate=0.0,
        member_ttl_ms=round(SESSION.seconds * 1000),
        lasting_faults=tuple(lasting_faults),
    )


class Liveness(Workload):
    """Chooses the quorum, injects the lasting faults, and holds each probe to its bound."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.has_begun = trio.Event()
        self.quorum: list[str] = []
        self._faulty: list[str] = []
        self.onset_s = inf
        self._settled_s = inf
        self._waiting = 0
        kinds = world.options.lasting_faults
        self._failures = sum(2 if kind in INTERMITTENT_KINDS else 1 for kind in kinds)
        self._longest_s = dict.fromkeys(BOUNDS, 0.0)
        for number, node in enumerate(world.initial_members, NUMBER_FROM):
            self.tasks.append(partial(Prober(world, number, self.fork_random(), self).run, node))
        self._has_workers = random.random() < WORKERS_PROBABILITY and not world.options.troubles
        if self._has_workers:
            self.tasks += [partial(self._run_worker, each, self.fork_random()) for each in WORKERS]
        self._troubles = None
        if world.options.troubles:
            self._troubles = Troubles(world, self.fork_random())
            self.tasks.append(partial(self._run_troubles, self._troubles))
        if world.options.lost_worker:
            self.tasks.append(partial(self._lose_worker, self.fork_random()))

    def register(self, machine: Machine, registry: Registry) -> None:
        if self._troubles is not None:
            self._troubles.register(registry)
        elif not self._has_workers:
            application.register(registry)

    async def _run_troubles(self, troubles: Troubles) -> None:
        await self.has_begun.wait()
        await trio.sleep_until(self._settled_s)
        random = self.fork_random()
        async with self.world.open_client(TROUBLED_CLIENT, random, first=self.quorum[0]) as client:
            self._waiting += 1
            await troubles.run(client)
            self._waiting -= 1

    async def _lose_worker(self, random: Random) -> None:
        await self.has_begun.wait()
        self._waiting += 1
        with trio.move_on_after(LOST_WORKER_TIMEOUT_S):
            await trio.sleep_until(self._settled_s)
            await LostWorker(self.world, random, self.quorum[0]).run()
            self._waiting -= 1
            return
        raise Violation("the scenario of a lost worker does not end")

    async def _run_worker(self, number: int, random: Random) -> None:
        async with self.world.open_client(number, random) as client:
            await application.work(client, f"worker-{number}")

    def choose_quorum(self) -> list[str]:
        """Return the nodes to heal. More often than not, the leader is not among them."""
        names = self.random.sample(self.world.names, len(self.world.names))
        if self.random.random() < 0.4:
            names.sort(key=lambda name: name != self.world.stage.leader())
        self._faulty = names[: len(self.world.options.lasting_faults)]
        self.quorum = sorted(names[len(self._faulty) :])
        return self.quorum

    def has_quorum(self) -> bool:
        """Return whether the healed nodes are connected. One may still be exiting after a fault."""
        machines = self.world.machines
        return all(
            machines[one].has_core and machines[one].core.is_connected(other)
            for one, other in permutations(self.quorum, 2)
        )

    def is_deployed(self) -> bool:
        """Return whether the hook can be called. The safety phase may have committed nothing."""
        nodes = (machine.node for machine in self.world.machines.values() if machine.has_core)
        return any(
            callable_hooks.find(node.machine.connection, NAME, None) for node in nodes if node
        )

    def begin_probes(self) -> None:
        """Start the probes, and soon afterwards the lasting faults."""
        self.onset_s = trio.current_time() + ONSET_S
        settling_s = [SETTLES_AFTER_S[kind] for kind in self.world.options.lasting_faults]
        self._settled_s = self.onset_s + max(settling_s, default=0.0) + FAILOVER_S
        self.world.stage.after(ONSET_S, self._inject)
        self.has_begun.set()

    def _inject(self) -> None:
        stage = self.world.stage
        for kind, victim in zip(self.world.options.lasting_faults, self._faulty, strict=False):
            stage.record(f"{kind} {victim}")
            stage.lasting_faults.inject(kind, self.fork_random(), victim)

    @property
    def is_probing(self) -> bool:
        return trio.current_time() < self.onset_s + LIVENESS_S

    def is_done(self) -> bool:
        return not (self.is_probing or self._waiting)

    def stop(self) -> None:
        waits = (f"{kind} {seconds:.2f} s" for kind, seconds in self._longest_s.items())
        self.world.record("world", f"the longest waits: {', '.join(waits)}")
        super().stop()

    def _may_be_held(self, due_s: float) -> bool:
        """Return whether a member that is lost may have started an event. Workers survive."""
        if any(SETTLES_AFTER_S[kind] for kind in self.world.options.lasting_faults):
            return True
        return not self._has_workers and due_s < self.onset_s + SUSPECTED_S

    @contextmanager
    def bounded(self, kind: str, key: str, due_in_s: float = 0.0) -> Iterator[None]:
        """Raise Violation if the block fails, or outlasts the bound of this kind of work."""
        due_s = max(trio.current_time() + due_in_s, self.onset_s)
        bound_s = BOUNDS[kind].usual_s
        if due_s < self._settled_s:
            # Even without a faulty node, one may have failed at the end of the safety phase.
            bound_s += max(self._failures, 1) * BOUNDS[kind].failover_s
            if kind in OF_HOOKS and self._may_be_held(due_s):
                bound_s += max(self._failures, 1) * (SESSION.seconds - ATTEMPT.seconds)
                slow_nodes = self.world.options.lasting_faults.count("degrading_disk")
                bound_s += slow_nodes * SLOW_NODE.seconds
        self._waiting += 1
        try:
            with trio.move_on_at(due_s + bound_s) as scope:
                yield
        except TremulaError as error:
            raise Violation(f"a healthy {kind} fails: {key}, with {error!r}") from error
        if scope.cancelled_caught:
            raise Violation(f"a healthy {kind} stalls: {key} has waited for {bound_s:.1f} s")
        self._waiting -= 1
        self._longest_s[kind] = max(self._longest_s[kind], trio.current_time() - due_s)


class Prober(Actor[Liveness]):
    """A client that starts each kind of probe in turn."""

    def __init__(self, world: Environment, number: int, random: Random, workload: Liveness) -> None:
        super().__init__(world, number, random, workload)
        self._receipts: dict[str | None, trio.Event] = {}  # by key

    async def run(self, node: str) -> None:
        await self.workload.has_begun.wait()
        probes: list[Callable[[TrioClient, str], Awaitable[None]]]
        probes = [self._put, self._call, self._publish, self._submit]
        self.random.shuffle(probes)
        pause_s = PROBE_EVERY_S * self.world.options.nodes
        open_client = partial(self.world.open_client, self.number, self.random)
        async with (
            open_client(first=node) as client,
            open_client(first=self.workload.quorum[0]) as other_client,
            trio.open_nursery() as nursery,
        ):
            # A subscription can make a client leave a node on which its requests alone would stay.
            subscriber = self.random.choice([client, other_client])
            nursery.start_soon(self._collect_receipts, subscriber, self.world.revision() + 1)
            with self.workload.bounded("put", "the queue's definition"):
                settings = {"lease_ms": round(JOB_LEASE.seconds * 1000)}
                await client.request("queue.define", [NAME, settings], timeout=f"{TIMEOUT_MS}ms")
            for turn in count():
                if not self.workload.is_probing:
                    break
                key = f"probe/{self.number}/{turn}"
                self._receipts[key] = trio.Event()
                nursery.start_soon(probes[turn % len(probes)], client, key)
                # Two rounds have no pauses, so the faults meet pending timers and running work.
                if turn + 1 == len(probes):
                    await trio.sleep_until(self.workload.onset_s - WORK_S)
                elif turn + 1 >= 2 * len(probes):
                    await trio.sleep(self.random.uniform(0, 2 * pause_s))

    async def _collect_receipts(self, client: TrioClient, revision: int) -> None:
        async with client.subscribe(f"receipts.{self.number}", revision) as receipts:
            async for receipt in receipts:
                self._receipts[receipt.key].set()

    @contextmanager
    def _probe(
        self, client: TrioClient, kind: str, key: str, due_in_s: float = 0.0
    ) -> Iterator[None]:
        connector = client.dispatcher.connector
        self.record(f"{kind} {key} at {connector.endpoint[0]}")
        with self.workload.bounded(kind, key, due_in_s):
            yield
        self.record(f"{kind} {key} ok at {connector.endpoint[0]}")

    async def _put(self, client: TrioClient, key: str) -> None:
        with self._probe(client, "put", key):
            await client.put(key, b"", timeout=f"{TIMEOUT_MS}ms")

    async def _call(self, client: TrioClient, key: str) -> None:
        """Call the hook, and wait for the timer that it sets."""
        with self._probe(client, "call", key):
            await client.call(NAME, b"", topic="probes.call", key=key, timeout=f"{TIMEOUT_MS}ms")
        with self._probe(client, "timer", key, due_in_s=TIMER_S):
            await self._receipts[key].wait()

    async def _publish(self, client: TrioClient, key: str) -> None:
        with self._probe(client, "event", key):
            await client.publish("probes.event", b"", key=key, timeout=f"{TIMEOUT_MS}ms")
            await self._receipts[key].wait()

    async def _submit(self, client: TrioClient, key: str) -> None:
        with self._probe(client, "job", key):
            name, arguments = effects.submit(NAME, "probe", key)
            await client.request(name, arguments, timeout=f"{TIMEOUT_MS}ms")
            await self._receipts[key].wait()
