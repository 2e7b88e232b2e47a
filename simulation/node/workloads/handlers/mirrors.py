"""A hook on keys that is added while its keys change, and fails for some of their values.

Its effects show what it has handled. For each key they form a chain from nothing to the value that
the store has at the end, in which each change starts at the value before it.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. It first gets
the existing keys in an initial *pass*, and then their changes. Here it runs in simulated workers,
and publishes `[revision, old value, new value]` for each change. A *resync* runs its `on_reset`,
which must overlap no other attempt, and then another pass. All chains begin again at that reset.
"""

from collections.abc import Sequence
from itertools import count
from random import Random
from typing import Final

import apsw
import msgpack
import trio

from hooks.configuration.definition import group_name
from hooks.control import key_progress
from pubsub import group_reads
from simulation.node.environment import Environment
from simulation.node.models import AppliedStep
from simulation.node.workloads.clients import TIMEOUTS_MS, ClientsWorkload, RoundsClient
from simulation.node.workloads.handlers.worker_hosts import WorkerHost
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.values.units import as_duration

WRITER: Final = 2_810  # client numbers; each number is a simulated host
WORKERS: Final = (2_811, 2_812)
NAME: Final = "on_keys"
PREFIX: Final = "mirrored/"
DONE: Final = "mirror.done"
RESET: Final = "mirror.reset"
HOOK: Final = {"name": NAME, "keys": PREFIX, "partitions": 2, "on_reset": True}
KEYS: Final = [f"{PREFIX}{number:02}" for number in range(12)]
CHANGING_KEYS: Final = KEYS[1::2]  # the hook learns of the others only from its pass
BAD: Final = b"bad"  # the hook always fails for this value
RESYNC_PROBABILITY: Final = 0.1  # in each round; every run has at least one
FAILURE_PROBABILITY: Final = 0.1
SLOW_PROBABILITY: Final = 0.1
SLOW_S: Final = 0.2  # so that a resync has to wait for an attempt
SERIES_PROBABILITY: Final = 0.3  # concurrent puts travel together, and may be applied in bulk


class ResyncModel:
    """A reset commits once after the hook's start, and once after any number of resyncs."""

    def __init__(self) -> None:
        self.needs_reset = True

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """See `Model`."""
        if step.name == "hook.resync" and step.args[0] == NAME and not step.code:
            self.needs_reset = True
        for event in step.events:
            if event.topic == RESET:
                if not self.needs_reset:
                    raise Violation(f"{NAME}: the reset {event.revision} follows no resync")
                self.needs_reset = False


class Mirrors(ClientsWorkload):
    """One writer, and workers that start once there are keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, MirroredKeyWriter, [WRITER])
        self.has_keys = trio.Event()
        self.has_results = False  # the hook has handled a key
        self.running: list[tuple[MirrorWorker, Delivery]] = []
        self._resyncs = ResyncModel()
        self.models = [self._resyncs]
        self.tasks = [each.run for each in self.create(MirrorWorker, WORKERS)]

    def is_done(self) -> bool:
        """Return whether the hook has finished its pass, and the last change of every key."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        connection, group = node.machine.connection, group_name(NAME)
        progress = key_progress.describe(connection, group)
        if progress is None or progress["is_listing"] or progress["failing"]:
            return False
        newest = {e.key: e.revision for e in self.world.archive.events if e.topic == KEY_CHANGED}
        return all(
            group_reads.is_completed(connection, group, str(key), revision)
            for key, revision in newest.items()
        )

    def check(self, events: Sequence[Event]) -> None:
        """Rebuild the keys from the hook's effects, and compare them with the store."""
        if self._resyncs.needs_reset:
            raise Violation(f"{NAME}: no reset has followed the last resync")
        stored: dict[str, bytes | None] = dict.fromkeys(KEYS)
        mirrored, revisions = dict(stored), dict.fromkeys(KEYS, 0)
        for event in events:
            key = str(event.key)
            if event.topic.startswith("hooks.kv.") and key in stored:
                stored[key] = event.value
            elif event.topic == RESET:
                mirrored = dict.fromkeys(KEYS)
                revisions = dict.fromkeys(KEYS, 0)
            elif event.topic == DONE:
                revision, old, new = msgpack.unpackb(event.payload)
                if revision <= revisions[key]:
                    raise Violation(f"{NAME}: {key} went from {revisions[key]} to {revision}")
                if old != mirrored[key]:
                    raise Violation(f"{NAME}: {key} had {mirrored[key]!r}, and not {old!r}")
                mirrored[key], revisions[key] = new, revision
        if differing := [key for key in KEYS if stored[key] != mirrored[key]]:
            raise Violation(f"{NAME}: the copy differs from the store in {differing}")


class MirrorWorker(WorkerHost[Mirrors]):
    """Runs the hook."""

    HOOKS = (HOOK,)
    CALM_S_MAX = 6.0

    async def run(self) -> None:
        await self.workload.has_keys.wait()
        await super().run()

    async def handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        """See `WorkerHost`."""
        running = self.workload.running
        for worker, other in running:
            if (delivery.is_reset or other.is_reset) and not worker.is_paused:
                raise Violation(f"{NAME}: a reset overlapped another attempt")
        is_slow = self.random.random() < SLOW_PROBABILITY
        running.append((self, delivery))
        try:
            await trio.sleep(SLOW_S if is_slow else self.random.random() * 0.02)
        finally:
            running.remove((self, delivery))
        if delivery.is_reset:
            if self.random.random() < FAILURE_PROBABILITY:
                return Failed("a planned failure")
            return Succeeded((effects.publish(RESET, b""),))
        change = KeyChange.of(delivery.event.data)
        is_unlucky = not change.failures and self.random.random() < FAILURE_PROBABILITY
        if change.value == BAD or is_unlucky:
            return Failed("a planned failure")
        self.workload.has_results = True
        handled = msgpack.packb([change.revision, change.old_value, change.value])
        return Succeeded((effects.publish(DONE, handled, key=delivery.order_key),))


class MirroredKeyWriter(RoundsClient[Mirrors]):
    """Writes all keys once, and then changes some of them in bursts, and resyncs the hook."""

    ROUNDS = 14

    def __init__(self, world: Environment, number: int, random: Random, workload: Mirrors) -> None:
        super().__init__(world, number, random, workload)
        self._values = map(str, count())
        self._has_resynced = False

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        if not self.workload.has_keys.is_set():
            await self._overwrite(client, KEYS)
            return
        await self._burst(client)
        is_overdue = not self._has_resynced and 2 * self._rounds > self.ROUNDS
        if is_overdue or self.random.random() < RESYNC_PROBABILITY:
            await self._resync(client)

    async def _resync(self, client: TrioClient) -> None:
        """Resync a hook that has results, and change keys before its pass reaches them."""
        if self.workload.has_results and (await self.send(client, "hook.resync", NAME)).is_ok:
            self._has_resynced = True
            await self._burst(client)

    async def _burst(self, client: TrioClient) -> None:
        changes = [self._change(key) for key in self.random.choices(CHANGING_KEYS, k=6)]
        await self.send(client, "txn", [], effects.items(changes), [])
        if self.random.random() < SERIES_PROBABILITY:
            async with trio.open_nursery() as nursery:
                for key in self.random.sample(CHANGING_KEYS, 3):
                    put = client.put(key, next(self._values), timeout=as_duration(TIMEOUTS_MS[0]))
                    nursery.start_soon(self.call, "put in a series", put)

    def _change(self, key: str) -> effects.Effect:
        written = effects.put(key, next(self._values))
        expiring = effects.put(key, next(self._values), ttl="200ms")
        others = (effects.put(key, BAD), effects.delete(key), expiring)
        return self.random.choice([written, written, *others])

    async def _overwrite(self, client: TrioClient, keys: Sequence[str]) -> bool:
        puts = [effects.put(key, next(self._values)) for key in keys]
        if is_written := (await self.send(client, "txn", [], effects.items(puts), [])).is_ok:
            self.workload.has_keys.set()
        return is_written

    async def finish(self, client: TrioClient) -> bool:
        """Replace the bad and the expiring values, once there has been a resync."""
        if not self.workload.has_keys.is_set():
            await self._overwrite(client, KEYS)
        if not self._has_resynced:
            await self._resync(client)
            return False
        for key in CHANGING_KEYS:
            found = await self.send(client, "get", key)
            # Items 1 and 5 of a key's row are its value and its expiry.
            is_open = found.result and (found.result[1] == BAD or found.result[5])
            if not found.is_ok or (is_open and not await self._overwrite(client, [key])):
                return False
        return True
