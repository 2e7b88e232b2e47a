"""Subscribers at the whole-node level.

They must see every event once and in order, or be notified of the events that retention removed
before they were read.
"""

from collections.abc import Sequence
from random import Random

from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.clients import FollowingClient
from simulation.node.workloads.handler_checks import log_of
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.subscription import Subscription
from tremula.events.event import Event

COUNT = 2
NUMBER_FROM = 100  # each client number identifies a simulated host


class Subscribers(Workload):
    """Several independent subscribers, which run until they have seen every event."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.reported_gaps: list[int] = []  # the last revision of each reported gap
        self._subscribers = self.create(Subscriber, range(NUMBER_FROM, NUMBER_FROM + COUNT))
        self.tasks += [subscriber.run for subscriber in self._subscribers]

    def is_done(self) -> bool:
        newest = self.world.revision()
        return all(subscriber.newest == newest for subscriber in self._subscribers)

    def check(self, events: Sequence[Event]) -> None:
        """Check that the reported gaps are real. Subscribers check events as they arrive."""
        node = self.world.final_node()
        kept = {event.revision for event in log_of(node)}
        if false_gaps := [revision for revision in self.reported_gaps if revision in kept]:
            raise Violation(f"a subscriber got Compacted for retained events: {false_gaps}")


class Subscriber(FollowingClient[Subscribers]):
    """Follows the whole log from the beginning over unreliable links."""

    connection_s = (2.0, 12.0)

    def subscribe(self, client: TrioClient) -> Subscription:
        return client.subscribe(">", self.newest + 1, credits=64)

    async def on_event(self, event: Event, before: int) -> None:
        if event.revision != before + 1:
            raise Violation(f"client {self.number} saw revision {event.revision} after {before}")

    def on_compacted(self, first_revision: int) -> None:
        super().on_compacted(first_revision)
        self.workload.reported_gaps.append(self.newest)
