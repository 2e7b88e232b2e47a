"""A handler that is quick enough to run in series, although some attempts fail or are slow.

Each event has one effect. Under one fencing token, an event starts only after the earlier ones of
its key have succeeded, and its attempts are numbered by its own failures.

A *series* is several events that the hook service runs one after another as one unit of work, to
save overhead. A fencing token stands for one node's ownership of a partition. Each event's payload
says how the handler behaves.
"""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from hooks.configuration.definition import group_name
from pubsub import group_reads
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import check_key_order, check_once
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 1_550  # each client number identifies a simulated host
NAME: Final = "quick"
TOPIC: Final = "series.event"
DONE: Final = "series.done"
PARTITIONS: Final = 2
BURST: Final = 60
SLOW_S: Final = 0.2
PLANS: Final = (b"fail once", b"slow", *[b"succeed"] * 38)


class SeriesWorkload(ClientsWorkload):
    """One publisher, and the handler on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Publisher, [NUMBER])
        self._unfinished: dict[tuple[int, str | None], int] = {}  # by token and key
        self._unsuccessful: Counter[int] = Counter()  # attempts, by revision

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""

        @hook(TOPIC, name=NAME, start="earliest", partitions=PARTITIONS, max_attempts=11)
        async def handle(context: HookContext) -> effects.Effect:
            revision, order = context.revision, (context.fencing_token, context.key)
            if self._unfinished.get(order, revision) < revision:
                self._fail(f"{revision} overtakes {self._unfinished[order]}")
            self._unfinished[order] = revision
            if context.attempt > 1 + self._unsuccessful[revision]:
                self._fail(f"{revision} is blamed for another event")
            self._unsuccessful[revision] += 1
            if context.event.payload == b"slow":
                await trio.sleep(SLOW_S)
            if context.event.payload == b"fail once" and context.attempt == 1:
                raise ValueError("a planned failure")
            self._unsuccessful[revision] -= 1
            self._unfinished.pop(order, None)
            return effects.publish(DONE, str(revision), key=context.key)

        registry.add(handle)

    def _fail(self, problem: str) -> None:
        self.world.fail(Violation(f"{NAME}: event {problem}"))

    def is_done(self) -> bool:
        """See `Workload`."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        connection, group = node.machine.connection, group_name(NAME)
        return all(
            group_reads.is_completed(connection, group, e.key or "", e.revision)
            for e in reversed(self.world.archive.events)
            if e.topic == TOPIC
        )

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        done = [(event.key, int(event.payload)) for event in events if event.topic == DONE]
        wanted = [event.revision for event in events if event.topic == TOPIC]
        check_once(NAME, [revision for _, revision in done], wanted)
        check_key_order(NAME, done)


class Publisher(RoundsClient[SeriesWorkload]):
    """Publishes bursts for one key or several."""

    ROUNDS = 5

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        random = self.random
        keys = random.choices(random.choice(("a", "ab", "abcdefgh")), k=BURST)
        events = [effects.publish(TOPIC, random.choice(PLANS), key=key) for key in keys]
        await self.send(client, "txn", [], effects.items(events), [])

    async def finish(self, client: TrioClient) -> bool:
        """See `RoundsClient`."""
        return True
