"""Tests that each incoming webhook delivery becomes one event, over real client ports."""

import pytest
import trio

from cluster.gateway.webhooks.incoming_events import Published, publish_once, remember_reply
from tests.cluster.client_cluster import QUICK, client_of, cluster_of
from tremula.client import TrioClient, open_trio_client
from tremula.effects import publish, put

pytestmark = pytest.mark.idle_clock

REMEMBERED = "tremula/received/7461096c46049c07942674edb046d819c2779b60b97ed3394f89ed1cebba9f36"
"""The key in which an older state records delivery 17 of /hooks/shop."""


async def test_duplicate_deliveries_at_two_nodes_are_one_event() -> None:
    """Both callers get the same revision. The same id on another path is a separate event."""
    async with cluster_of(2) as cluster:
        one, other = cluster.endpoints
        revisions: list[int] = []

        async def deliver(client: TrioClient, path: str = "/hooks/shop") -> None:
            event = publish("orders", b"17")
            revisions.append((await publish_once(client, path, "17", event)).revision)

        async with (
            open_trio_client([one], options=QUICK) as first,
            open_trio_client([other], options=QUICK) as second,
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(deliver, first)
                nursery.start_soon(deliver, second)
            await deliver(second, "/hooks/other")
            events = (await first.read_events(1, pattern="orders")).events
            assert revisions == [events[0].revision, events[0].revision, events[1].revision]
            assert len(events) == 2


async def test_deliveries_recorded_by_an_earlier_release_are_deduplicated() -> None:
    """The key's name must never change, or a delivery could be published twice after an upgrade.

    Storing a reply does not affect deduplication.
    """
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        done = await client.txn([], [put(REMEMBERED, b""), publish("orders", b"17")])
        event = publish("orders", b"17")
        for reply in (None, b"thanks"):
            published = await publish_once(client, "/hooks/shop", "17", event)
            assert published == Published(done.results[1], REMEMBERED, reply)
            await remember_reply(client, published, b"thanks", timeout_ms=5_000)
        assert len((await client.read_events(1, pattern="orders")).events) == 1
