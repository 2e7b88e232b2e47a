"""Tests for veto rules applied to the effects that consumers commit with their acks."""

import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import BAD, GOOD, TOTALS, rule, stored
from tremula.effects import put
from tremula.errors import Rejected

pytestmark = pytest.mark.idle_clock


@pytest.mark.parametrize("mode", ["partitioned", "competing"])
async def test_an_ack_with_a_forbidden_effect_stops_no_consumer(mode: str) -> None:
    """As with any rejected effect, the event is dead-lettered with the reason, and the consumer
    continues."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, **TOTALS)
        group = client.group("g")
        await group.create("work", start="earliest", mode=mode)
        for value in (BAD, GOOD):
            await client.publish("work", value)
        with trio.fail_after(30):
            async with group.consume(auto_ack=False) as deliveries:
                async for delivery in deliveries:
                    changes = [put(f"orders/{delivery.event.revision}", delivery.event.payload)]
                    if delivery.event.payload == GOOD:
                        await delivery.ack(changes)
                        break
                    with pytest.raises(Rejected, match="no total"):
                        await delivery.ack(changes)
        assert await stored(client, f"orders/{delivery.event.revision}") == GOOD
        assert await stored(client, f"orders/{delivery.event.revision - 1}") is None
        (letter,) = await group.dead_letters()
        assert "totals: no total" in letter["error"]


async def test_effects_are_refused_event_by_event() -> None:
    """The rule calls a function that no node has, so it refuses every write that it covers."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="asked", keys="asked/", ask="checks")
        group = client.group("g")
        await group.create("work", start="earliest", mode="competing")
        revisions = [await client.publish("work", b"") for _ in range(4)]
        with trio.fail_after(30):
            async with group.consume(auto_ack=False) as deliveries, trio.open_nursery() as nursery:
                refused: list[int] = []

                async def complete(number: int, ack: object) -> None:
                    keys = [f"free/{number}", f"asked/{number}"][: 1 + number % 2]
                    try:
                        await ack([put(key, b"") for key in keys])  # type: ignore[operator]
                    except Rejected:
                        refused.append(number)

                for number in range(4):
                    delivery = await anext(deliveries)
                    nursery.start_soon(complete, number, delivery.ack)
        assert sorted(refused) == [1, 3]
        assert [letter["revision"] for letter in await group.dead_letters()] == revisions[1::2]
        assert [await stored(client, f"free/{number}") for number in range(4)] == [
            b"", None, b"", None,
        ]  # fmt: skip
