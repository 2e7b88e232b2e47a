"""Measure how fast the members of one consumer group receive and acknowledge a backlog.

The group starts at the end of the log. The events are then published, spread over a few hundred
keys, before the members join. Timing runs from the first delivery until every event has been
delivered and every ack is committed, or until the time limit.
"""

from contextlib import AsyncExitStack
from random import Random
from secrets import token_hex

import trio

from cluster.bench.run import Result, Stopwatch
from cluster.bench.workload import CONSUMED, BenchPlan, Requests
from tremula.client import TrioClient
from tremula.client.api.groups.consumer import Consumer

DELETE_TIMEOUT_S = 5.0
IN_FLIGHT = 2_000
"""Per member of a competing group: one full fetch being processed and another on its way."""
FIRST_EVENT_TIMEOUT_S = 30.0
"""The timeout for the first delivery, which includes the time for the members to join."""


class _Progress:
    """The deliveries that all members have received. Hot path."""

    def __init__(self, wanted: int) -> None:
        self.expected = wanted
        self.revisions: set[int] = set()
        self.duplicates = 0
        self.first = trio.Event()
        self.done = trio.Event()
        self.watch = Stopwatch()

    def record(self, revision: int) -> None:
        if not self.revisions:
            self.watch = Stopwatch()
            self.first.set()
        if revision in self.revisions:
            self.duplicates += 1
            return
        self.revisions.add(revision)
        if len(self.revisions) >= self.expected:
            self.done.set()


async def run_consumers(plan: BenchPlan, clients: list[TrioClient]) -> Result:
    """Run a consumer workload, with one group member per connection."""
    group = clients[0].group(f"bench-{token_hex(4)}")
    # The group is unprotected, so that it cannot block retention if this program crashes.
    in_flight = IN_FLIGHT * plan.connections if plan.workload == "competing" else None
    await group.create(
        CONSUMED,
        mode=plan.workload,
        start="latest",
        protected=False,
        max_in_flight=in_flight,
    )
    try:
        for name, args in Requests(plan, Random(0)).preload():
            await clients[0].request(name, args)
        return await _measure(plan, clients, group.name)
    finally:
        with trio.move_on_after(DELETE_TIMEOUT_S, shield=True):
            await group.delete()


async def _measure(plan: BenchPlan, clients: list[TrioClient], group: str) -> Result:
    progress = _Progress(plan.events)
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        consumers = [
            await stack.enter_async_context(client.group(group).consume(auto_ack=False))
            for client in clients
        ]
        for consumer in consumers:
            nursery.start_soon(_consume_all, consumer, progress)
        with trio.fail_after(FIRST_EVENT_TIMEOUT_S):
            await progress.first.wait()
        with trio.move_on_after(plan.seconds):
            await progress.done.wait()
        taken = len(progress.revisions)
        for consumer in consumers:
            await consumer.flush()
        result = progress.watch.stop(plan)
        nursery.cancel_scope.cancel()
    return result(
        requests=taken,
        errors={"delivered again": progress.duplicates} if progress.duplicates else {},
    )


async def _consume_all(consumer: Consumer, progress: _Progress) -> None:
    """Acknowledge and count every delivery. Hot path."""
    async for delivery in consumer:
        delivery.ack_nowait()
        progress.record(delivery.event.revision)
