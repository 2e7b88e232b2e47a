"""A lock, a semaphore and an election, with holders that are paused, cut off or thrown out.

`LockModel` checks the queues and the fenced writes. This module checks the clients: a block runs
only while the log has its client as a holder, and observers see only real leaders.

A *block* is the body of a client's `async with` on a lock. A *fenced* write commits only if its
token still holds the lock. A *probe* is a scenario that runs after the faults, because its time
limits hold only in a healthy cluster.
"""

from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any

import trio

from simulation.node.environment import Environment
from simulation.node.models.key_leases import LeaseModel, lease_in_key
from simulation.node.models.locks import LockModel
from simulation.node.workloads.clients import ClientsWorkload
from simulation.node.workloads.faulty_clients import FaultyClient
from simulation.node.workloads.health import Health
from simulation.node.workloads.keys.leases import has_leases
from simulation.violation import Violation
from tremula import TrioHeldLock, effects
from tremula.client import TrioClient
from tremula.client.api.locks import Lock
from tremula.errors import LockLost, LockTimeout, TremulaError
from tremula.events.event import Event
from tremula.values.units import as_duration

CLIENTS = 3
NUMBER_FROM = 1_200  # each client number identifies a simulated host
PREFIX = "locks/"
MUTEX, SEMAPHORE, ELECTION, PROBE = (PREFIX + n for n in ("mutex", "pool", "leader", "probe"))
LIMITS = {MUTEX: 1, SEMAPHORE: 2, ELECTION: 1, PROBE: 1}  # how many may hold each
PHASE_S = 1.0
"""How long all clients contend for the same lock, so that it has a queue."""
TTLS_MS = (500, 1_000, 2_000)
TIMEOUTS_MS = (None, None, 0, 400)
STEP_S = 0.05
HANDOVER_S_MAX = 0.3
PROBE_TIMEOUT_MS = 300


@dataclass(slots=True)
class Block:
    """One run of a `with` block, as its client saw it."""

    token: int
    began_s: float
    running_s: float  # its last step, except for the first one after a pause
    checked_s: float = 0.0  # the last time that `check` passed


class Locks(ClientsWorkload):
    """Contenders, an observer of the election, and a probe of the healthy cluster."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, LockClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS))
        self.blocks: list[Block] = []
        self.unsent: list[TrioHeldLock] = []  # holders with a write that is still on its way
        self.names = random.sample([MUTEX, SEMAPHORE, ELECTION], 3)
        self._leases = LeaseModel(PREFIX, lambda write: lease_in_key(write.key or ""))
        self._model = LockModel(LIMITS, self._leases)
        self.models = [self._leases, self._model]
        self._health = Health(world)
        self._observed: list[tuple[int, bytes | None] | None] = []  # tokens and values
        self._is_probed = False
        self.tasks += [self._health.run, self._observe, self._deliver_late_writes, self._probe]

    def is_done(self) -> bool:
        """Return whether all leases are gone, and the observer sees no leader."""
        is_observed = self._observed[-1:] == [None]
        return super().is_done() and self._is_probed and is_observed and not has_leases(self.world)

    def check(self, events: Sequence[Event]) -> None:
        for block in self.blocks:
            holder = self._model.contenders[block.token]
            if block.began_s < holder.acquired_s - STEP_S:  # a node's step may be ahead of its send
                raise Violation(f"{block} began before the lock was handed to {holder}")
            expired_s = inf if holder.is_broken else self._leases.expired_s.get(holder.lease, inf)
            if block.checked_s > expired_s:
                raise Violation(f"{block} passed a check after its lease expired at {expired_s}")
            if block.running_s > expired_s:
                raise Violation(f"{block} kept running after its lease expired at {expired_s}")
        position = (0, 0)
        for token, value in filter(None, self._observed):
            leader = self._model.contenders[token]
            if leader.acquired_s == inf or value not in leader.values:
                raise Violation(f"the observer saw {value!r} from {leader}, who never led with it")
            before, position = position, (token, leader.values.index(value))
            if position < before:
                raise Violation(f"the observer went back to {value!r} from {leader}")

    async def _observe(self) -> None:
        async with self.world.open_client(NUMBER_FROM + CLIENTS, self.random) as client:
            while True:
                with suppress(TremulaError):
                    async with aclosing(client.election(ELECTION).observe()) as leaders:
                        async for leader in leaders:
                            self._observed.append(leader and (leader.token, leader.value))
                await trio.sleep(STEP_S)

    async def _deliver_late_writes(self) -> None:
        """Send each holder's last write after its deadline, when its key may still be there."""
        async with self.world.open_client(NUMBER_FROM + CLIENTS + 2, self.random) as client:
            while True:
                await trio.sleep(STEP_S / 2)
                for held in [each for each in self.unsent if each.deadline < trio.current_time()]:
                    self.unsent.remove(held)
                    client.request_nowait(*_fenced_write(held), lambda result: None)

    async def _probe(self) -> None:
        async with self.world.open_client(NUMBER_FROM + CLIENTS + 1, self.random) as client:
            await self._health.probe(lambda: _probe_handover(client))
            await self._health.probe(lambda: _release_to_expired_waiter(client))
        self._is_probed = True


def _fenced_write(held: TrioHeldLock) -> tuple[str, list[Any]]:
    write = effects.put(f"fenced/{held.name}", str(held.token))
    return "txn", list(effects.txn([held.fence], [write]).arguments)


async def _probe_handover(client: TrioClient) -> None:
    """Check that a waiter that times out leaves the queue, and that the next one is woken."""
    acquired = trio.Event()

    async def wait() -> None:
        async with client.lock(PROBE, ttl=as_duration(TTLS_MS[-1])):
            acquired.set()

    async with trio.open_nursery() as nursery:
        async with client.lock(PROBE, ttl=as_duration(TTLS_MS[-1])):
            nursery.start_soon(wait)
            due_s = trio.current_time() + PROBE_TIMEOUT_MS / 1000
            with suppress(LockTimeout):
                await client.lock(PROBE, timeout=f"{PROBE_TIMEOUT_MS}ms").acquire()
            if not due_s <= trio.current_time() <= due_s + HANDOVER_S_MAX:
                raise Violation(f"a timeout was {trio.current_time() - due_s:+.3f} s off")
            if len(queue := await client.contenders(PROBE)) != 2:
                raise Violation(f"expected one holder and one waiter, not {queue}")
        with trio.move_on_after(HANDOVER_S_MAX):
            await acquired.wait()
        if not acquired.is_set():
            raise Violation(f"the next waiter was not woken within {HANDOVER_S_MAX} s")


async def _release_to_expired_waiter(client: TrioClient) -> None:
    """Release a lock just after its waiter's lease has ended, when its key may still be there."""
    async with client.lock(PROBE, ttl=as_duration(TTLS_MS[-1])):
        key = f"{PROBE}/{client.random.getrandbits(62) + 1:x}"
        options = {"kind": "lock", "limit": 1, "wait": True}
        await client.request("lock.acquire", [key, b"", TTLS_MS[0], options])
        await trio.sleep(TTLS_MS[0] / 1000)


class LockClient(FaultyClient[Locks]):
    """Takes a lock, writes under its fencing token, and sometimes breaks another client's lock."""

    async def operate(self, client: TrioClient) -> None:
        """Contend with two tasks, whose leases are renewed together and so expire together."""
        names, ttl_ms = self.workload.names, self.random.choice(TTLS_MS)
        name = names[int(trio.current_time() / PHASE_S) % len(names)]
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(self._contend, client, name, ttl_ms)

    async def _contend(self, client: TrioClient, name: str, ttl_ms: int) -> None:
        random = self.random
        with suppress(TremulaError):  # the model checks the results of all requests
            if random.random() < 0.1:
                await self._break(client, name)
            if random.random() < 0.3:
                self.maybe_fail(ttl_ms, STEP_S * 4)  # probably while it waits
            async with self._lock(client, name, ttl_ms) as held:
                self.record(f"holds {name} with {held.token}")
                self.maybe_fail(ttl_ms, STEP_S)
                await self._work(client, held)

    def _lock(self, client: TrioClient, name: str, ttl_ms: int) -> Lock:
        timeout_ms = self.random.choice(TIMEOUTS_MS)
        if name == ELECTION:
            return client.election(name).campaign(
                b"0", ttl=as_duration(ttl_ms), timeout=as_duration(timeout_ms)
            )
        if name == SEMAPHORE:
            return client.semaphore(
                name, LIMITS[name], ttl=as_duration(ttl_ms), timeout=as_duration(timeout_ms)
            )
        return client.lock(name, ttl=as_duration(ttl_ms), timeout=as_duration(timeout_ms))

    async def _work(self, client: TrioClient, held: TrioHeldLock) -> None:
        """Write as a careless holder would: without a check, and once more much too late."""
        block = Block(held.token, trio.current_time(), trio.current_time())
        self.workload.blocks.append(block)
        self.workload.unsent.append(held)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._record_steps, block, held)
            if held.name == ELECTION:
                await self.call(f"proclaims with {held.token}", held.proclaim(b"1"))
            await trio.sleep(self.random.random() * STEP_S * 4)
            await self.call(f"writes with {held.token}", client.request(*_fenced_write(held)))
            nursery.cancel_scope.cancel()

    async def _record_steps(self, block: Block, held: TrioHeldLock) -> None:
        while True:
            now = trio.current_time()
            if now > self.resumes_s + STEP_S / 2:
                block.running_s = now
            with suppress(LockLost):
                held.check()
                block.checked_s = now
            await trio.sleep(STEP_S)

    async def _break(self, client: TrioClient, name: str) -> None:
        """Remove a holder or a waiter, as an operator would."""
        if queue := await client.contenders(name):
            victim = self.random.choice(queue)
            if self.random.random() < 0.5:
                await self.call(f"deletes {victim.key}", client.delete(victim.key))
            else:
                await self.call(f"revokes {victim.key}", client.leases.revoke(victim.lease))
