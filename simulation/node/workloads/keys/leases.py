"""Leases with keys, held by clients that pause, lose their links or abandon them.

`LeaseModel` checks each operation on the cluster's clock. This module compares that clock with the
time that really passed, and with what the clients believed.

A lease must never expire before the deadline that its client computed, and time without a leader
must not count against it. A *probe* is a scenario that runs after the faults, because its time
limits hold only in a healthy cluster.
"""

from collections.abc import Sequence
from contextlib import suppress
from random import Random

import trio

from simulation.node.environment import Environment
from simulation.node.models.key_leases import LeaseModel
from simulation.node.workloads.clients import ClientsWorkload
from simulation.node.workloads.faulty_clients import FaultyClient
from simulation.node.workloads.health import Health
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient, TrioLease
from tremula.errors import TremulaError
from tremula.events.event import Event, WriteData
from tremula.values.units import as_duration, in_seconds

CLIENTS = 3
NUMBER_FROM = 1_100  # each client number identifies a simulated host
PREFIX = "leased/"
KEYS = [f"{PREFIX}{number}" for number in range(6)]
TTLS_MS = (500, 1_000, 2_000)
PROBE_TTL_MS = 1_000
LATE_S_MAX = 0.25
SAMPLE_S = 0.05
ROUNDING_S = 0.002


class LeasesWorkload(ClientsWorkload):
    """Clients that attach shared keys to their leases, and a probe of the healthy cluster."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, LeaseClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS))
        self.valid_s: dict[int, tuple[float, float]] = {}  # by lease: renewal sent, and deadline
        self._model = LeaseModel(PREFIX, lambda write: int(write.data[WriteData.VALUE], 16) or None)
        self.models = [self._model]
        self._health = Health(world)
        self._leaderless_s: list[float] = []  # the starts of sample intervals without a leader
        self._is_probed = False
        self.tasks += [self._health.run, self._sample_leaders, self._probe]

    def is_done(self) -> bool:
        return super().is_done() and self._is_probed and not has_leases(self.world)

    def check(self, events: Sequence[Event]) -> None:
        """Check that no lease expired before its client's deadline, plus the outages since."""
        for lease_id, (sent_s, deadline_s) in self.valid_s.items():
            if (expired_s := self._model.expired_s.get(lease_id)) is None:
                continue
            early_s = deadline_s - expired_s
            if early_s > ROUNDING_S:
                raise Violation(f"lease {lease_id:x} ended {early_s:.3f} s before its client knew")
            outage_s = SAMPLE_S * sum(sent_s <= s < expired_s for s in self._leaderless_s)
            if early_s + outage_s > 2 * SAMPLE_S:
                raise Violation(f"{outage_s:.2f} s without a leader counted for lease {lease_id:x}")

    async def _sample_leaders(self) -> None:
        while True:
            began_s, had_leader = trio.current_time(), self.world.leader() is not None
            await trio.sleep(SAMPLE_S)
            if not had_leader and self.world.leader() is None:
                self._leaderless_s.append(began_s)

    async def _probe(self) -> None:
        """Check the guarantees that need a healthy cluster. Start again if it does not stay so."""
        async with self.world.open_client(NUMBER_FROM + CLIENTS, self.random) as client:
            await self._health.probe(lambda: _probe_leases(client))
        self._is_probed = True


def has_leases(world: Environment) -> bool:
    """Return whether any lease is still stored."""
    node = world.any_node()
    return node is None or bool(node.machine.connection.execute("SELECT count(*) FROM leases").get)


async def _probe_leases(client: TrioClient) -> None:
    """Check that a renewed lease stays, and that an abandoned one expires on time."""
    kept, abandoned = f"{PREFIX}kept", f"{PREFIX}abandoned"
    async with client.lease(ttl=f"{PROBE_TTL_MS}ms") as lease:
        await client.put(kept, f"{lease.id:x}", lease=lease)
        lease_id = await client.leases.grant(ttl=f"{PROBE_TTL_MS}ms")
        due_s = trio.current_time() + PROBE_TTL_MS / 1000 + LATE_S_MAX
        await client.put(abandoned, f"{lease_id:x}", lease=lease_id)
        await trio.sleep_until(due_s)
        if await client.get(abandoned) is not None:
            raise Violation(f"lease {lease_id:x} outlived its TTL by {LATE_S_MAX} s")
        entry = await client.get(kept)
        if lease.lost or entry is None or entry.lease != lease.id:
            raise Violation(f"{lease} was lost in a healthy cluster")
    if await client.get(kept) is not None:
        raise Violation(f"{lease} was not revoked at the end of its block")


class LeaseClient(FaultyClient[LeasesWorkload]):
    """Holds two leases at a time, so that their renewals are batched."""

    async def operate(self, client: TrioClient) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(self._hold, client, self.random.choice(TTLS_MS))

    async def _hold(self, client: TrioClient, ttl_ms: int) -> None:
        random = self.random
        with suppress(TremulaError):  # the model checks the results of all requests
            if random.random() < 0.3:
                lease_id = await client.leases.grant(ttl=as_duration(ttl_ms))
                await self._write(client, lease_id)
                await trio.sleep(ttl_ms / 1000 * random.uniform(0.9, 1.05))
                await client.leases.renew(lease_id)
                await self._write(client, lease_id)
                return
            async with client.lease(ttl=as_duration(ttl_ms)) as lease:
                self.record(f"holds {lease}")
                self.maybe_fail(ttl_ms, ttl_ms / 1000)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._record_deadlines, lease)
                    for _ in range(3):
                        await self._write(client, lease.id)
                        await trio.sleep(random.random() * ttl_ms / 1000)
                    nursery.cancel_scope.cancel()

    async def _record_deadlines(self, lease: TrioLease) -> None:
        while not lease.lost:
            until_s = max(lease.deadline, trio.current_time())
            self.workload.valid_s[lease.id] = until_s - in_seconds(lease.ttl), until_s
            await trio.sleep(SAMPLE_S)

    async def _write(self, client: TrioClient, lease_id: int) -> None:
        """Attach, detach or delete keys. A value is the id of its key's lease, or 0."""
        first, second = self.random.sample(KEYS, 2)
        attach = effects.put(first, f"{lease_id:x}", lease=lease_id)
        other = self.random.choice(
            [
                effects.put(second, f"{lease_id:x}", lease=lease_id),
                effects.put(second, "0"),
                effects.delete(second),
            ]
        )
        match self.random.choice(["put", "txn", "batch"]):
            case "put":
                await self.call(f"put {first}", client.request("put", attach.arguments))
            case "txn":
                await self.call(f"txn {first} {second}", client.txn([], [attach, other]))
            case "batch":
                await self.call(f"batch {first} {second}", client.batch([attach, other]))
