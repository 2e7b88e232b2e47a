"""Subscriptions of the Python client, over reconnects and with slow readers."""

import pytest
import trio

from cluster.core.machine.operations import pack
from cluster.core.server import ServerLimits
from pubsub import retention
from tests.cluster.client_cluster import (
    Cluster,
    client_of,
    cluster_of,
)
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import Closed, Compacted, Malformed

pytestmark = pytest.mark.idle_clock


async def test_a_subscription_survives_its_connections() -> None:
    """Every event arrives once and in order, despite repeated disconnects."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        received: list[int] = []
        async with (
            client.subscribe("t.*", "earliest", credits=8) as events,
            trio.open_nursery() as nursery,
        ):

            async def publish() -> None:
                for number in range(60):
                    await client.publish(f"t.{number % 3}", b"%d" % number)
                    await client.publish("other", b"")
                    if number % 20 == 10:
                        cluster.cut()

            nursery.start_soon(publish)
            async for event in events:
                received.append(int(event.data[0]))
                if len(received) == 60:
                    break
        assert received == list(range(60))
        assert events.position is not None


async def test_a_slow_reader_holds_no_more_than_its_credits() -> None:
    """Unread events stay on the node, also after a reconnect."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        events = client.subscribe("t", "earliest", credits=5)
        await client.publish_batch([["t", None, b"", None, None]] * 30)
        await until(lambda: cluster.servers[0].streams.events_delivered == 5)
        cluster.cut()
        await client.get("k")
        assert cluster.servers[0].streams.events_delivered == 5
        assert [(await anext(events)).revision for _ in range(30)] == list(range(1, 31))
        events.close()
        with pytest.raises(Closed):
            await anext(events)


async def test_a_bookmark_moves_the_position() -> None:
    """The position advances even if the topic has no events."""
    limits = ServerLimits(bookmark_s=0.01)
    async with (
        cluster_of(1, limits) as cluster,
        client_of(cluster) as client,
        client.subscribe("quiet") as events,
    ):
        await client.publish("loud", b"")
        await until(lambda: events.position == 1)
        assert events.next_nowait() is None


async def _keep_newest(cluster: Cluster, client: TrioClient, pattern: str) -> None:
    """Set a rule that keeps one event, and trim as the leader would."""
    await client.request("retention.set", [pattern, None, 1])
    cluster.node.submit(pack(0, 0, "retention.trim", [1_000]), lambda result: None)
    await client.request("ping")
    await until(
        lambda: not retention.is_due(cluster.node.machine.connection, cluster.node.clock_ms)
    )


async def test_a_reader_behind_retention_gets_compacted() -> None:
    """Both the iterator and a page read report the first revision of the complete log."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for _ in range(3):
            await client.publish("t", b"")
        await _keep_newest(cluster, client, "t")
        events = client.subscribe("t", 1)
        with pytest.raises(Compacted) as raised:
            await anext(events)
        assert raised.value.first_revision == 3
        with pytest.raises(Compacted) as raised:
            await client.read_events(1)
        assert raised.value.first_revision == 3
        found, _, _ = await client.read_events(3, pattern="t")
        assert [event.revision for event in found] == [3]


async def test_a_reader_of_other_topics_does_not_notice() -> None:
    """Retention removed no event that matches its pattern."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for topic in ("a", "t", "t", "a"):
            await client.publish(topic, b"")
        await _keep_newest(cluster, client, "t")
        async with client.subscribe("a", 1) as events:
            assert [(await anext(events)).revision for _ in range(2)] == [1, 4]
        found, following, newest = await client.read_events(1, pattern="a")
        assert ([event.revision for event in found], following, newest) == ([1, 4], 6, 5)


async def test_earliest_starts_at_the_oldest_retained_event() -> None:
    """Starting at `earliest` never raises Compacted, even after a reconnect."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        for topic in ("a", "t", "t", "a", "t"):
            await client.publish(topic, b"")
        await _keep_newest(cluster, client, "t")
        async with client.subscribe(">", "earliest", credits=1) as events:
            assert (await anext(events)).revision == 1
            cluster.cut()
            assert [(await anext(events)).revision for _ in range(2)] == [4, 5]
        async with client.subscribe(">", ["time", 0]) as events:
            assert [(await anext(events)).revision for _ in range(3)] == [1, 4, 5]


async def test_a_wrong_pattern_is_definite() -> None:
    """A pattern that can never match is rejected."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        with pytest.raises(Malformed):
            await anext(client.subscribe("a..b"))


async def test_watching_keys() -> None:
    """A watch delivers only puts and deletes of keys with the prefix."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        async with client.watch("a/", 1) as changes:
            await client.put("a/1", b"v")
            await client.put("b/1", b"v")
            await client.delete("a/1")
            seen = [await anext(changes) for _ in range(2)]
        assert [(event.revision, event.key) for event in seen] == [(1, "a/1"), (3, "a/1")]
        assert seen[1].topic == "hooks.kv.delete_committed"


async def test_publish_topics_filters_only_subscriptions() -> None:
    """Key watches, log reads and consumer groups still see every change, also after a reconnect."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.request("hook.settings", [{"publish_topics": ["hooks.cluster.*"]}])
        await client.group("readers").create(">", mode="competing", start="earliest")
        await client.request("group.join", ["readers", "m", 60_000])
        async with client.subscribe(">", "earliest") as events, client.watch("k/") as changes:
            for number in range(3):
                revision = await client.put(f"k/{number}", b"")
                assert (await anext(changes)).revision == revision
                published = await client.publish("t", b"")
                assert (await anext(events)).revision == published
                cluster.cut()
            page, _, newest = await client.read_events(1)
            assert [event.revision for event in page] == list(range(1, newest + 1))
        fetched = await client.request("group.fetch", ["readers", "m", 100, 1_000_000, 0])
        assert [item[1][0] for item in fetched[2]] == list(range(1, newest + 1))
