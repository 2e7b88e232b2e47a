"""Competing groups with tight limits, whose members settle events in every way, also late or twice.

The members of a *competing group* lease single events, and *settle* each by acknowledging, failing
or postponing it. This module only generates the requests. The reference model in
`models/competing.py` checks the result of each one.
"""

from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.models.competing import CompetingModel
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.workers import PlainWorker
from tremula.client import TrioClient

NUMBER: Final = 940  # each client number identifies a simulated host
TOPIC: Final = "work.redelivered"


class Redeliveries(ClientsWorkload):
    """One ordered and one unordered group of the same topic."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.groups: dict[str, dict[str, Any]] = {
            name: {
                "mode": "competing",
                "ordered": name == "sim.ordered",
                "lease_ms": random.choice((500, 1_000)),
                "max_deliveries": random.choice((2, 4)),
                "backoff_ms": random.choice(([], [100, 600], [400, 50, 200])),
                "max_in_flight": random.choice((3, 6)),
            }
            for name in ("sim.ordered", "sim.unordered")
        }
        super().__init__(world, random, RedeliveriesClient, [NUMBER])
        self.models = [CompetingModel(name, TOPIC, each) for name, each in self.groups.items()]


class RedeliveriesClient(RoundsClient[Redeliveries]):
    """Publishes, and is a member of both groups."""

    ROUNDS = 40

    def __init__(
        self, world: Environment, number: int, random: Random, workload: Redeliveries
    ) -> None:
        super().__init__(world, number, random, workload)
        self._undefined = dict(workload.groups)
        self._workers = [PlainWorker(self, group) for group in workload.groups]

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        for group, options in list(self._undefined.items()):
            answer = await self.send(
                client, "group.define", group, TOPIC, 1, "earliest", 1, options
            )
            if not answer.is_ok:
                return
            del self._undefined[group]
        events = [[TOPIC, self.random.choice("abcdef"), b"", None, None] for _ in range(2)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.send, client, "publish_batch", events)
            for worker in self._workers:
                nursery.start_soon(worker.work, client)

    async def finish(self, client: TrioClient) -> bool:
        """Remove the groups, so that they do not hold back the retention of other workloads."""
        answers = [await self.send(client, "group.remove", group) for group in self.workload.groups]
        return all(each.is_ok or each.error == "unknown_group" for each in answers)
