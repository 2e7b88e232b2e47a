"""Consumer groups whose members also check the client's side of docs/reference/consumers.md.

These workloads extend those of consumers.py, which check that each event is completed once. A
member here also checks what the client library promises about each `Delivery`. In a *partitioned*
group each member owns some partitions, and in a *competing* group members lease single events. The
numbers in the plans only give each group's clients their own simulated hosts.
"""

from bisect import bisect
from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.models.competing import CompetingModel
from simulation.node.workloads.clients import LoopingClient
from simulation.node.workloads.events import consumers
from simulation.node.workloads.events.consumers import (
    LEASE_MS,
    TTL_MS,
    ConsumerProcess,
    Consumers,
    GroupPlan,
)
from simulation.node.workloads.health import Health
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.groups.consumer import Consumer
from tremula.client.api.groups.delivery import Delivery
from tremula.events.event import Event

SLOW: Final = b"slow"
"""The payload of the event whose first delivery takes longer than a lease."""
SLOW_S: Final = 1.5 * LEASE_MS / 1000
AUTO_ACKED_SHARE: Final = 0.3


class CheckedConsumers(Consumers):
    """A group whose members are `CheckedMember`s."""

    def __init__(self, world: Environment, random: Random, plan: GroupPlan) -> None:
        super().__init__(world, random, plan, members=0)
        self.health = Health(world)
        self.in_progress: list[Delivery] = []
        self.auto_acked: set[int] = set()  # these may be completed without an effect
        self.add_members(CheckedMember, consumers.MEMBERS)

    def check_missing(self, events: Sequence[Event], missing: set[int]) -> None:
        """See `Consumers`."""
        super().check_missing(events, missing - self.auto_acked)


class Partitioned(CheckedConsumers):
    """Members own partitions."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, consumers.partitioned(random, "partitioned", 10))


class Competing(CheckedConsumers):
    """Members lease events. After the faults, one slow event checks that a lease is extended."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, consumers.competing(random, "competing", 20))
        self._model = CompetingModel(self.group, self.topic, self.options)
        self.models = [self._model]
        (self._skipper,) = self.create(Skipper, [self.producer.number + consumers.MEMBERS + 1])
        self._has_slow_event = False
        self.tasks += [self.health.run, self._publish_slow_event, self._skipper.run]

    def stop(self) -> None:
        """See `Workload`."""
        self._skipper.stopping = True
        super().stop()

    def check_missing(self, events: Sequence[Event], missing: set[int]) -> None:
        """See `Consumers`."""
        super().check_missing(events, missing - self._model.skipped)

    def is_done(self) -> bool:
        """See `Workload`."""
        return self._has_slow_event and not self.in_progress and super().is_done()

    async def _publish_slow_event(self) -> None:
        while not self._has_slow_event:
            await self.health.wait(TTL_MS / 1000)  # every session is renewed or replaced by then
            async with self.world.open_client(self.producer.number, self.random) as client:
                request = client.publish(self.topic, SLOW, key="slow")
                response = await self.producer.call("publish a slow event", request)
            self._has_slow_event = response.is_ok


class Skipper(LoopingClient[Competing]):
    """An operator who skips events that are unread, held, leased, waiting or already done."""

    async def operate(self, client: TrioClient) -> None:
        workload, random = self.workload, self.random
        events = [event for event in self.world.archive.events if event.topic == workload.topic]
        revisions = [event.revision for event in events if event.payload != SLOW]
        # Around the newest delivery, events are in all of those states.
        at = bisect(revisions, max(workload.tokens, default=0))
        if nearby := revisions[max(at - 5, 0) : at + 5]:
            await self.send(client, "group.skip", workload.group, random.choice(nearby))
        await trio.sleep(random.random() * 0.5)


class CheckedMember(ConsumerProcess[CheckedConsumers]):
    """Checks automatic acks, repeated deliveries, nack delays, `is_valid` and lease extension."""

    @property
    def auto_ack(self) -> bool:
        """See `ConsumerProcess`."""
        return (self.number + self.runs) % 2 == 0

    async def _iterate(self, consumer: Consumer) -> None:
        seen: dict[tuple[int, int, int], Delivery] = {}  # by session, revision and token
        previous = None
        async for delivery in consumer:
            if previous is not None and previous.is_valid:
                raise Violation(f"{previous} was not acknowledged when the next was requested")
            key = consumer.lost, delivery.revision, delivery.token
            self._check_repetition(delivery, seen.get(key))
            self._check_exclusive(delivery)
            seen[key] = previous = delivery
            self.workload.in_progress.append(delivery)
            try:
                await self._process(delivery)
            finally:
                self.workload.in_progress.remove(delivery)

    async def _process(self, delivery: Delivery) -> None:
        if delivery.event.payload == SLOW and delivery.attempt == 1:
            await trio.sleep(SLOW_S)
            if not delivery.is_valid and self.workload.health.has_lasted(TTL_MS / 1000 + SLOW_S):
                raise Violation(f"the lease of {delivery} was not extended")
        if self.auto_ack and self.random.random() < AUTO_ACKED_SHARE:
            self.workload.auto_acked.add(delivery.revision)
        else:
            await self._handle(delivery)

    def _check_repetition(self, delivery: Delivery, before: Delivery | None) -> None:
        """Check that only a nack repeats a delivery, and not before its delay has passed."""
        if before is None:
            return
        due_s = self.nacked.pop((delivery.revision, delivery.token), None)
        if due_s is None:
            raise Violation(f"{delivery} was repeated although it was not nacked")
        # a partition that was being released starts again from the log, with a first attempt
        if delivery.attempt > 1 and trio.current_time() < due_s:
            raise Violation(f"{delivery} was redelivered before its delay had passed")

    def _check_exclusive(self, delivery: Delivery) -> None:
        """Check that the previous holder of an event knows that it has lost the event."""
        if self.world.observer.true_time.slept_ms:
            return  # a client's clock stands still while its machine sleeps
        for other in self.workload.in_progress:
            is_older = other.revision == delivery.revision and other.token < delivery.token
            if is_older and other.is_valid:
                raise Violation(f"{other} is still valid although another member has the event")
