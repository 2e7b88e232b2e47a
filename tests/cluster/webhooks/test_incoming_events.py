"""Deliveries of webhooks: one event each, over real client ports."""

from __future__ import annotations

import pytest
import trio

from cluster.client import Client, open_client
from cluster.gateway.incoming_events import Published, publish_once, remember_reply
from hooks.effects import publish, put
from tests.cluster.client_cluster import QUICK, client_of, cluster_of

pytestmark = pytest.mark.idle_clock

REMEMBERED = "tremula/received/7461096c46049c07942674edb046d819c2779b60b97ed3394f89ed1cebba9f36"
"""Where earlier programs remember delivery 17 of /hooks/shop."""


async def test_two_repetitions_at_two_nodes_are_one_event() -> None:
    """Both are told where it is. What came by another path is an event of its own."""
    async with cluster_of(2) as cluster:
        one, other = cluster.endpoints
        told: list[int] = []

        async def deliver(client: Client, path: str = "/hooks/shop") -> None:
            event = publish("orders", b"17")
            told.append((await publish_once(client, path, "17", event)).revision)

        async with (
            open_client([one], options=QUICK) as first,
            open_client([other], options=QUICK) as second,
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(deliver, first)
                nursery.start_soon(deliver, second)
            await deliver(second, "/hooks/other")
            events = (await first.read_events(1, pattern="orders")).events
            assert told == [events[0].revision, events[0].revision, events[1].revision]
            assert len(events) == 2


async def test_what_an_earlier_program_remembered_still_counts() -> None:
    """The name of the key must never change: a sender would be heard twice after an upgrade. A
    reply that is remembered changes nothing either."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        done = await client.txn([], [put(REMEMBERED, b""), publish("orders", b"17")])
        event = publish("orders", b"17")
        for reply in (None, b"thanks"):
            published = await publish_once(client, "/hooks/shop", "17", event)
            assert published == Published(done.results[1], REMEMBERED, reply)
            await remember_reply(client, published, b"thanks", timeout_ms=5_000)
        assert len((await client.read_events(1, pattern="orders")).events) == 1
