"""Plain writes, TTLs, leases, batches and transactions on the same few keys, in bursts.

The client combines concurrent requests of one kind into one operation, which the state machine
applies with optimized bulk code. `models/plain.py` compares the outcome with that of the
unoptimized code. `apply` also checks after each committed operation that the stored keys match
their events.
"""

from random import Random
from typing import Any

import apsw
import trio

from simulation.node.environment import Environment
from simulation.node.models import AppliedStep, expect
from simulation.node.workloads.clients import TIMEOUTS_MS, ClientsWorkload, LoopingClient
from simulation.node.workloads.submissions import WRITE
from tremula.client import TrioClient
from tremula.events.event import WriteData
from tremula.values.units import as_duration

NUMBERS = (5_100, 5_101)  # each client number identifies a simulated host
KEYS = ("shared/a", "shared/b", "shared/c")
TOPIC = "shared.news"
BURST_MAX = 8
LARGE_BYTES = 1_100  # too large for the cache of keys
TTL_MS = 500
REQUESTS = ("put", "put", "put", "delete", "get", "publish", "batch", "txn")


class SharedKeys(ClientsWorkload):
    """Two clients, and the model of their keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Sharer, NUMBERS)
        self.models = [self]
        self._revisions: dict[str, int] = {}

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Check that each write's event names its predecessor, and that the newest is stored."""
        for event in step.events:
            if event.key not in KEYS or not event.topic.startswith("hooks.kv."):
                continue
            previous = self._revisions.pop(event.key, 0)
            if event.topic == WRITE:
                expect(
                    f"the revision that {event.key} had before",
                    event.data[WriteData.PREVIOUS_REVISION],
                    previous,
                )
                self._revisions[event.key] = event.revision
        stored: Any = connection.execute(
            "SELECT key, mod_revision FROM kv WHERE key BETWEEN ? AND ?", (KEYS[0], KEYS[-1])
        )
        expect("the revisions of the shared keys", dict(stored.fetchall()), self._revisions)


class Sharer(LoopingClient[SharedKeys]):
    """Gives a key a lease or a TTL now and then, and sends a burst of one request."""

    async def operate(self, client: TrioClient) -> None:
        random = self.random
        lease = None
        if random.random() < 0.3:
            lease = (await self.send(client, "lease.grant", TTL_MS)).result
            await self.send(client, "put", random.choice(KEYS), b"leased", None, None, lease)
        elif random.random() < 0.6:
            ttl_ms = random.choice([1, TTL_MS])  # the burst may find it expired, but not deleted
            await self.send(client, "put", random.choice(KEYS), b"expiring", ttl_ms)
        name = random.choice(REQUESTS)
        async with trio.open_nursery() as nursery:
            for _ in range(random.randint(2, BURST_MAX)):
                nursery.start_soon(self._send_drawn, client, name)
        if lease is not None and random.random() < 0.5:
            await self.send(client, "lease.revoke", lease)
        await trio.sleep(random.random() * 2 * TTL_MS / 1000)

    async def _send_drawn(self, client: TrioClient, name: str) -> None:
        request = client.request(name, self._draw_args(name), timeout=as_duration(TIMEOUTS_MS[0]))
        await self.call(f"{name} in a burst", request)

    def _draw_args(self, name: str) -> list[object]:
        random = self.random
        key = random.choice(KEYS)
        value = random.randbytes(LARGE_BYTES if random.random() < 0.1 else 4)
        match name:
            case "put":
                return [key, value]
            case "publish":
                return [TOPIC, key, value, random.choice([None, "image/png"]), None]
            case "range":
                return [KEYS[0], KEYS[-1]]
            case "batch":
                return [self._draw_items("put", "delete", "publish")]
            case "txn":
                return [[], self._draw_items("put", "delete", "publish", "get", "range"), []]
        return [key]

    def _draw_items(self, *names: str) -> list[list[object]]:
        chosen = self.random.choices(names, k=self.random.randint(1, 3))
        return [[name, *self._draw_args(name)] for name in chosen]
