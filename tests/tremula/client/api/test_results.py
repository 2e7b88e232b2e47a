"""The client's convenience forms: effects, prefixes, durations, and results with named fields."""

from dataclasses import replace

import pytest

from tests.cluster.client_cluster import client_of, cluster_of
from tremula.client import ClientOptions
from tremula.effects import compare, delete, get, publish, put
from tremula.errors import Malformed

pytestmark = pytest.mark.idle_clock


async def test_effects_work_in_every_kind_of_write() -> None:
    """Batches, transactions and batches of events take the effects that handlers return."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        written = await client.batch([put("a/1", "one"), put("a/2", b"two"), delete("a/1")])
        assert (written.first_revision, written.number) == (1, 3)
        unheld = compare("lock", "exists", "=", False)
        for holder in ("me", "you"):
            decided = await client.txn([unheld], [put("lock", holder)], [get("lock"), get("none")])
        assert not decided.succeeded
        assert [entry and entry.value for entry in decided.results] == [b"me", None]
        assert await client.publish_all([publish("t", "x", message_id="m")] * 2) == [5, 5]


async def test_keys_are_found_by_their_prefix() -> None:
    """`range` and `count` need no end key."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.batch([put(key, key) for key in ("a", "a/1", "a/2", "b")])
        page = await client.range(prefix="a/")
        assert [entry.key for entry in page.entries] == ["a/1", "a/2"]
        assert await client.count(prefix="a") == 3
        assert await client.count() == 4


async def test_events_have_names() -> None:
    """Published events have a payload, and system events have their documented fields."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.publish("t", "é", content_type="text/plain", headers={"a": "b"})
        await client.put("k", "v")
        await client.delete("k")
        page = await client.read_events(1)
        published, written, deleted = page.events
        assert (published.payload, published.content_type) == ("é".encode(), "text/plain")
        assert (published.headers, published.schema_version) == ({"a": "b"}, None)
        assert (written.value, deleted.value, published.value) == (b"v", None, None)
        assert written.fields()["is_create"]
        assert deleted.fields()["previous_revision"] == written.revision
        with pytest.raises(AttributeError, match="named fields and no payload"):
            _ = written.payload
        assert (page.next_revision, page.newest_revision) == (4, 3)


async def test_lists_have_names() -> None:
    """Topics and delayed events are rows with named fields."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        revision = await client.publish("t", b"")
        (topic,) = (await client.topics()).topics
        assert (topic.name, topic.newest_revision) == ("t", revision)
        await client.publish_later("later", b"", delay="1m")
        page = await client.delayed_events()
        assert ([event.topic for event in page.events], page.more) == (["later"], False)


async def test_an_invalid_operation_is_rejected_before_sending() -> None:
    """The client raises an error that names the argument."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        with pytest.raises(Malformed, match="key: expected a string, got int"):
            await client.put(5, b"")  # type: ignore[arg-type]
        assert cluster.node.machine.revision == 0


async def test_durations_can_be_strings() -> None:
    """Strings work as well as milliseconds.

    Passing both, or a number without a unit, is an error.
    """
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("short", b"", ttl="1h", timeout="5s")
        await client.batch([put("long", b"", ttl="1h30m")])
        short, long = (await client.range()).entries
        assert (short.key, long.key) == ("long", "short")
        assert short.expires_ms is not None
        assert long.expires_ms is not None
        assert 0 <= short.expires_ms - long.expires_ms - 30 * 60_000 < 60_000
        await client.publish_later("t", b"", delay="10m")
        group = client.group("g")
        await group.create("t", mode="competing", lease="20s", backoff=["1s", "1m"])
        assert (await group.describe())["settings"]["backoff_ms"] == [1_000, 60_000]
        assert replace(ClientOptions(timeout="2s"), credits=5).timeout_ms == 2_000
        with pytest.raises(Malformed, match=r"timeout: expected a duration .* got 5"):
            await client.get("k", timeout=5)  # type: ignore[typeddict-item]
