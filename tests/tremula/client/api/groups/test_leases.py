"""Leases and redeliveries of a competing group, against a node with its own clock.

Short leases run on virtual time, because a busy machine would let them expire.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from tests.harness.waiting import TIMEOUT_S
from tremula.client import TrioClient, open_trio_client
from tremula.client.connection.connector import Endpoint
from tremula.testing import Cluster, SimulatedCluster


@asynccontextmanager
async def group_of(host_and_port: Endpoint, name: str, **options: int) -> AsyncIterator[TrioClient]:
    """Yield a client after creating a competing group with one event."""
    async with open_trio_client([host_and_port]) as client:
        await client.group(name).create(f"{name}.>", mode="competing", **options)  # type: ignore[arg-type]
        await client.publish(f"{name}.a", b"")
        with trio.fail_after(TIMEOUT_S):
            yield client


def test_an_unacked_event_is_redelivered() -> None:
    """The lease expires without an ack, and another member's waiting fetch gets the event."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.group("forgotten").create("t", mode="competing", lease="500ms")
            await client.publish("t", b"")
            await client.request("group.join", ["forgotten", "careless", 10_000])
            taken = await client.request("group.fetch", ["forgotten", "careless", 5, 1_000])
            assert [attempt for attempt, _ in taken[2]] == [1]
            async with client.group("forgotten").consume() as consumer:
                assert (await anext(consumer)).attempt == 2

    SimulatedCluster(0).run(scenario, nodes=1)


def test_leases_of_in_flight_events_are_extended() -> None:
    """Processing may take longer than the lease without a redelivery."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.group("slow").create("t", mode="competing", lease="500ms")
            await client.publish("t", b"")
            async with client.group("slow").consume(auto_ack=False) as consumer:
                delivery = await anext(consumer)
                await cluster.sleep(1.5)
                assert delivery.is_valid
                await delivery.extend("5s")
                await delivery.ack()
                described = await client.group("slow").describe()
                assert (described["completed"], described["dead_held"]) == (1, 0)

    SimulatedCluster(0).run(scenario, nodes=1)


async def test_a_nacked_event_is_redelivered_after_its_delay(host_and_port: Endpoint) -> None:
    """After `max_deliveries` it becomes a dead letter, which can be redriven."""
    async with (
        group_of(host_and_port, "sick", max_deliveries=2) as client,
        client.group("sick").consume(auto_ack=False) as consumer,
    ):
        first = await anext(consumer)
        await first.nack("100ms", "no")
        second = await anext(consumer)
        assert (second.attempt, second.revision) == (2, first.revision)
        await second.nack(None, "no again")
        (letter,) = await client.group("sick").dead_letters()
        assert letter["revision"] == first.revision
        await client.group("sick").redrive([first.revision])
        third = await anext(consumer)
        assert third.replayed
        assert (third.event.revision, third.redrives) == (first.event.revision, 1)
        assert third.revision > first.revision
        await third.ack()
