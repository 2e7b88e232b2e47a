"""Consumer groups in both modes, with members that join, crash, stall and leave.

Each event of the group's topic is completed once: either its effect, which commits with the ack, is
in the log exactly once, or it is a dead letter without an effect. In an ordered group the effects
of a key follow the order of its events. A delivery (an event under a token) goes to one member
only, and a redelivery has a higher token.
"""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

import trio

from pubsub import group_reads
from pubsub.group_state.group_settings import COMPETING, PARTITIONED
from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.clients import LoopingClient, RestartingClient
from simulation.node.workloads.handler_checks import check_key_order, check_no_repeats, log_of
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.groups.delivery import Delivery
from tremula.effects import publish
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.groups.assignment import partition_of
from tremula.values.units import as_duration

MEMBERS = 3
NUMBER_FROM = 600  # each client number identifies a simulated host
KEYS = [f"k{number}" for number in range(5)]
BATCH_MAX = 4
TTL_MS = 2_000
LEASE_MS = 1_000
MAX_DELIVERIES = 40
"""High enough that random crashes and failures never exhaust it."""
RETRY_S = 0.2


class GroupPlan(NamedTuple):
    """The definition of a group. `number` is the first of its client numbers."""

    mode: str
    name: str
    number: int
    options: dict[str, Any]


def partitioned(random: Random, name: str, number: int) -> GroupPlan:
    """Plan a group whose members own partitions."""
    return GroupPlan(PARTITIONED, name, number, {"cooldown_ms": random.choice([0, 0, 500])})


def competing(random: Random, name: str, number: int) -> GroupPlan:
    """Plan a group whose members lease events."""
    options = {
        "lease_ms": LEASE_MS,
        "max_deliveries": MAX_DELIVERIES,
        "backoff_ms": random.choice([[], [50, 200]]),
        "max_in_flight": random.choice([4, 100]),
        "ordered": random.random() < 0.5,
    }
    return GroupPlan(COMPETING, name, number, options)


class Consumers(Workload):
    """One group, its producer and its members."""

    dead_letter_probability = 0.02  # the share of deliveries that members dead-letter

    def __init__(
        self,
        world: Environment,
        random: Random,
        plan: GroupPlan,
        topic: str | None = None,
        *,
        members: int = MEMBERS,
    ) -> None:
        super().__init__(world, random)
        self.mode = plan.mode
        self.group = f"sim.{plan.name}"
        self.topic = topic or f"work.{plan.name}"
        self.done_topic = f"done.{plan.name}"
        self.options = {"mode": plan.mode, **plan.options}
        self.keeps_order = plan.mode == PARTITIONED or self.options["ordered"]
        self.is_defined = False
        self.delivered_to: dict[tuple[int, int], str] = {}  # member process by (revision, token)
        self.tokens: dict[int, int] = {}  # the highest, by revision
        self.dead_lettered: set[int] = set()
        self._number = NUMBER_FROM + plan.number
        self.producer = EventProducer(world, self._number, self.fork_random(), self)
        self.tasks += [self._define, self.producer.run]
        self.add_members(ConsumerProcess, members)

    def add_members(self, kind: type[ConsumerProcess[Any]], count: int) -> None:
        members = self.create(kind, range(self._number + 1, self._number + 1 + count))
        self.tasks += [partial(member.run, lambda: self.is_defined) for member in members]

    def stop(self) -> None:
        self.stopping = self.producer.stopping = True

    def is_done(self) -> bool:
        """Return whether the group has completed every event.

        An event is completed if it is at or below its partition's floor, or is listed as a
        completion above it. The floor alone is not enough, because it can lag for seconds.
        """
        node = self.world.any_node()
        if not self.producer.stopped or node is None:
            return False
        connection = node.machine.connection
        described = group_reads.describe(connection, self.group)
        if described is None:
            return False
        partitions = described["partitions"]
        done = [
            dict.fromkeys(group_reads.completions(connection, self.group, p["partition"]))
            for p in partitions
        ]
        for event in log_of(node):
            if self.must_consume(event):
                number = partition_of(event.key or event.topic, len(partitions))
                floor = partitions[number]["floor"]
                if event.revision > floor and event.revision not in done[number]:
                    return False
        return True

    def must_consume(self, event: Event) -> bool:
        """Return whether the group must consume an event."""
        return event.topic == self.topic

    def deliver(self, run: str, delivery: Delivery) -> None:
        """Record a delivery to the member process named `run`."""
        revision, token = delivery.revision, delivery.token
        owner = self.delivered_to.setdefault((revision, token), run)
        if owner != run:
            raise Violation(f"{revision} was delivered under {token} to {owner} and to {run}")
        self.tokens[revision] = max(token, self.tokens.get(revision, 0))

    def check(self, events: Sequence[Event]) -> None:
        """Compare the effects with the events."""
        key_of = {event.revision: event.key for event in events if self.must_consume(event)}
        done = [int(event.payload) for event in events if event.topic == self.done_topic]
        dead = self._dead_letters()
        check_no_repeats(self.group, done)
        if both := dead & set(done):
            raise Violation(f"{self.group}: both dead-lettered and acked: {sorted(both)[:10]}")
        self.check_missing(events, key_of.keys() - dead - set(done))
        if unexpected := set(done) - key_of.keys():
            raise Violation(f"{self.group}: effects of unknown events {sorted(unexpected)[:10]}")
        if killed := dead - self.dead_lettered:
            raise Violation(f"{self.group}: no member dead-lettered {sorted(killed)[:10]}")
        if self.keeps_order:
            check_key_order(self.group, ((key_of[revision], revision) for revision in done))

    def check_missing(self, events: Sequence[Event], missing: set[int]) -> None:
        """Fail for events that have neither an effect nor a dead letter."""
        if missing:
            raise Violation(f"{self.group}: never completed {sorted(missing)[:10]}")

    def _dead_letters(self) -> set[int]:
        node = self.world.final_node()
        letters = group_reads.dead_letters(node.machine.connection, self.group)
        return {int(letter["revision"]) for letter in letters}

    async def _define(self) -> None:
        """Define the group, retrying until that succeeds."""
        partitions = 4 if self.mode == PARTITIONED else 1
        arguments = [self.group, self.topic, partitions, "earliest", 1, self.options]
        async with self.world.open_client(self._number, self.random) as client:
            while not self.is_defined:
                try:
                    await client.request("group.define", arguments)
                    self.is_defined = True
                except TremulaError as error:
                    self.world.record("operator", f"define {self.group}: {error.code}")
                    await trio.sleep(RETRY_S)


class EventProducer(LoopingClient[Consumers]):
    """Publishes events. It ignores the responses, because the checks use the log."""

    async def operate(self, client: TrioClient) -> None:
        topic = self.workload.topic
        keys = [self.random.choice(KEYS) for _ in range(self.random.randint(1, BATCH_MAX))]
        items = [[topic, key, b"", None, None] for key in keys]
        request = client.publish_batch(items, timeout=as_duration(self.timeout_ms()))
        await self.call(f"publish {len(items)} to {topic}", request)


class ConsumerProcess[C: "Consumers"](RestartingClient[C]):
    """A consumer process that is restarted again and again."""

    LIFETIME_S = 5.0

    def __init__(self, world: Environment, number: int, random: Random, workload: C) -> None:
        super().__init__(world, number, random, workload)
        self.nacked: dict[tuple[int, int], float] = {}  # when (revision, token) may come again

    @property
    def auto_ack(self) -> bool:
        """Whether the current process uses automatic acks."""
        return False

    async def consume(self, client: TrioClient, leaves: trio.CancelScope) -> None:
        consumers, random = self.workload, self.random
        name = f"m{self.number}" if random.random() < 0.5 else f"m{self.number}.{self.runs}"
        group = client.group(consumers.group)
        prefetch = random.choice([2, 8, 64])
        consumer = group.consume(name, prefetch=prefetch, auto_ack=self.auto_ack, ttl=f"{TTL_MS}ms")
        async with consumer:
            with leaves:
                await self._iterate(consumer)

    async def _iterate(self, consumer: Consumer) -> None:
        async for delivery in consumer:
            await self._handle(delivery)

    async def _handle(self, delivery: Delivery) -> None:
        consumers, random = self.workload, self.random
        revision = delivery.revision
        run = f"m{self.number}.{self.runs}"
        consumers.deliver(run, delivery)
        self.record(f"gets {revision} {delivery.token}")
        slow = random.random() < 0.03
        await trio.sleep(random.random() * (2.0 if slow else 0.05))
        chance = random.random()
        try:
            if chance < 0.1:
                delay_ms = random.choice([None, 0, 300])
                self.nacked[revision, delivery.token] = (
                    trio.current_time() + (delay_ms or 0) * 0.001
                )
                await delivery.nack(as_duration(delay_ms), "a planned failure")
            elif chance < 0.1 + consumers.dead_letter_probability:
                consumers.dead_lettered.add(revision)
                await delivery.dead_letter("a planned dead letter")
            else:
                effect = publish(consumers.done_topic, b"%d" % revision, key=delivery.event.key)
                was_redelivered = consumers.tokens[revision] > delivery.token
                if chance < 0.4:
                    delivery.ack_nowait([effect])
                    return
                await delivery.ack([effect])
                if was_redelivered:
                    raise Violation(f"{revision} was acked with a stale token: {run}")
        except TremulaError as error:
            self.record(f"{revision}: {error.code}")
