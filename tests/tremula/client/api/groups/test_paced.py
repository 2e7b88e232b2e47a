"""A competing group charges only the event that the program had, and shares its backlog."""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from tremula import open_asyncio_client, open_client, publish
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow

POISON = b"poison"
HEALTHY = [b"%d" % number for number in range(20)]


def simulate(scenario: Callable[[Cluster, Any], Awaitable[None]]) -> None:
    async def main(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.group("g").create("t", mode="competing")
            await scenario(cluster, client)

    SimulatedCluster(1).run(main, nodes=1, loop="trio")


@pytest.mark.parametrize("position", [0, 7])
def test_only_the_event_that_kills_its_consumers_becomes_a_dead_letter(position: int) -> None:
    """The others never count a delivery, although they were prefetched with it."""
    attempts: dict[bytes, int] = {}

    async def scenario(cluster: Cluster, client: Any) -> None:
        async def consume(name: str, own: Any) -> None:
            async with own.group("g").consume() as deliveries:
                async for delivery in deliveries:
                    attempts[delivery.event.payload] = delivery.attempt
                    if delivery.event.payload == POISON:
                        cluster.crash(name)
                        await trio.sleep_forever()

        payloads = [*HEALTHY[:position], POISON, *HEALTHY[position:]]
        await client.batch([publish("t", each) for each in payloads])
        for number in range(8):
            cluster.spawn(f"c{number}", partial(consume, f"c{number}"))
            await cluster.sleep(12)
        assert len(await client.group("g").dead_letters()) == 1

    simulate(scenario)
    assert attempts == {POISON: 5} | dict.fromkeys(HEALTHY, 1)


@pytest.mark.parametrize("quick_events", [0, 2_000])
def test_idle_members_share_slow_events(quick_events: int) -> None:
    """That holds also after quick events have made their fetches large."""
    shares = Counter[str]()

    async def scenario(cluster: Cluster, client: Any) -> None:
        async def consume(name: str, own: Any) -> None:
            async with own.group("g").consume() as deliveries:
                async for delivery in deliveries:
                    if delivery.event.payload:
                        await trio.sleep(1)  # sleep: slow work, on the simulator's clock
                        shares[name] += 1

        for name in "xyz":
            cluster.spawn(name, partial(consume, name))
        for _ in range(quick_events // 500):
            await client.batch([publish("t", b"")] * 500)
        await cluster.sleep(2)
        await client.batch([publish("t", each) for each in HEALTHY])
        await cluster.eventually(lambda: shares.total() == 20, within_s=10)

    simulate(scenario)
    assert max(shares.values()) <= 9


def _check(delivery: Any, seen: dict[bytes, int]) -> bool:
    """Raise for the poison, and return whether the event is the last."""
    if delivery.event.payload == POISON:
        raise ValueError("it has no amount")
    seen[delivery.event.payload] = delivery.attempt
    return delivery.event.payload == b"last"


def _blocking(endpoint: str, seen: dict[bytes, int]) -> None:
    with open_client(endpoint) as client, client.group("g").consume() as deliveries:
        next(each for each in deliveries if _check(each, seen))


def _on_asyncio(endpoint: str, seen: dict[bytes, int]) -> None:
    async def consume() -> None:
        async with (
            open_asyncio_client(endpoint) as client,
            client.group("g").consume() as deliveries,
        ):
            async for delivery in deliveries:
                if _check(delivery, seen):
                    return

    asyncio.run(consume())


@pytest.mark.parametrize("program", [_blocking, _on_asyncio])
def test_an_event_that_ends_the_loop_counts_its_deliveries(
    endpoint: str, program: Callable[[str, dict[bytes, int]], None]
) -> None:
    """The dead letter has the exception."""
    seen: dict[bytes, int] = {}
    with open_client(endpoint) as client:
        client.group("g").create("t", mode="competing")
        client.batch([publish("t", each) for each in (*HEALTHY[:7], POISON, *HEALTHY[7:])])
        for _ in range(5):
            with pytest.raises(ValueError, match="no amount"):
                program(endpoint, seen)
        client.publish("t", b"last")
        program(endpoint, seen)
        (dead,) = client.group("g").dead_letters()
    assert (dead["attempts"], dead["error"]) == (5, "ValueError: it has no amount")
    assert set(seen.values()) == {1}
    assert seen.keys() == {*HEALTHY, b"last"}


def test_an_exit_counts_only_for_the_last_event_of_a_batch(endpoint: str) -> None:
    """The program had collected healthy ones before it."""
    with open_client(endpoint) as client:
        group = client.group("g")
        group.create("t", mode="competing", max_deliveries=1)
        client.batch([publish("t", each) for each in HEALTHY[:9]])
        poison = client.publish("t", POISON)

        def collect() -> None:
            with group.consume(auto_ack=False) as deliveries:
                next(each for each in deliveries if each.event.payload == POISON)
                sys.exit("it has no amount")

        with pytest.raises(SystemExit):
            collect()
        assert [each["revision"] for each in group.dead_letters()] == [poison]
