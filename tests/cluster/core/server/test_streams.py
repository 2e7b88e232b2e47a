"""Tests for subscriptions at the client port: order, credits, positions and slow readers."""

from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from cluster.core.machine.operations import pack
from cluster.core.server import ServerLimits
from cluster.core.server.streams import LEADERLESS_S, SubscriptionStream
from pubsub.log import Tail
from tests.cluster.raw_client import RawClient
from tests.cluster.served_node import BOOKMARK, ERROR, EVENTS, NO_SESSION, OK, Port, served
from tests.harness.waiting import TIMEOUT_S, until
from tremula.events.event import Event
from tremula.events.topics import Pattern

pytestmark = pytest.mark.idle_clock


async def test_a_subscription_delivers_in_order_and_counts() -> None:
    """A bookmark comes first, then old and new events, numbered without gaps."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "publish", "t.a", None, b"1", None, None, meta=NO_SESSION)
        client.send([2, "subscribe", ["t.>", "earliest", 100], None])
        assert await client.receive() == [2, BOOKMARK, 0]
        request_id, status, (number, events) = await client.receive()
        assert (request_id, status, number, [event[0] for event in events]) == (2, EVENTS, 1, [1])
        client.send(
            [3, "publish", ["t.b", None, b"2", None, None], NO_SESSION],
            [4, "publish", ["u.b", None, b"3", None, None], NO_SESSION],
            [5, "publish", ["t.c", None, b"4", None, None], NO_SESSION],
        )
        responses = [await client.receive() for _ in range(4)]
        (_, _, (number, events)) = next(response for response in responses if response[1] == EVENTS)
        assert number == 2
        assert [(event[0], event[1]) for event in events] == [(2, "t.b"), (4, "t.c")]
        client.send([0, "cancel", [2], None])
        assert await client.receive() == [2, OK, None]
        assert not port.server.streams.active


async def test_credits_bound_what_is_sent() -> None:
    """Delivery pauses without credits, and resumes without loss when more arrive."""
    async with served() as port:
        client = await port.open()
        batch = [["t", None, b"%d" % i, None, None] for i in range(10)]
        await client.request(1, "publish_batch", batch, meta=NO_SESSION)
        client.send([2, "subscribe", ["t", 1, 3], None])
        assert (await client.receive())[1] == BOOKMARK
        _, _, (number, events) = await client.receive()
        assert (number, [event[0] for event in events]) == (1, [1, 2, 3])
        assert await client.request(3, "ping") == [OK, None]
        client.send([0, "credit", [2, 100], None])
        _, _, (number, events) = await client.receive()
        assert (number, [event[0] for event in events]) == (4, list(range(4, 11)))


async def test_a_node_without_a_leader_ends_its_subscriptions(
    mock_clock: trio.testing.MockClock,
) -> None:
    """Subscribers must move to another node, because a removed node would never get new events."""
    async with served() as port:
        client = await port.open()
        client.send([1, "subscribe", ["t", "earliest", 10], None])
        assert (await client.receive())[1] == BOOKMARK
        port.node.leader = None
        await trio.testing.wait_all_tasks_blocked()
        for is_active in (True, False):
            mock_clock.jump(LEADERLESS_S / 2)
            await trio.testing.wait_all_tasks_blocked()
            assert bool(port.server.streams.active) == is_active
        while (response := await client.receive())[1] == BOOKMARK:
            pass
        assert response[:2] == [1, ERROR]
        assert response[2][1] == "no_leader"


async def test_a_subscription_starts_at_a_time() -> None:
    """["time", wall_ms] starts at the first event at or after that time."""
    async with served() as port:
        client = await port.open()
        for request_id in range(1, 4):
            await client.request(request_id, "publish", "t", None, b"", None, None, meta=NO_SESSION)
        clock = port.node.machine.wall_ms
        client.send([9, "subscribe", ["t", ["time", clock - 1], 10], None])
        assert await client.receive() == [9, BOOKMARK, 1]


async def test_a_reader_behind_retention_gets_compacted() -> None:
    """The subscription fails with the first revision that is still available."""
    async with served() as port:
        client = await port.open()
        for request_id in range(1, 4):
            await client.request(request_id, "publish", "t", None, b"", None, None, meta=NO_SESSION)
        await client.request(4, "retention.set", "t", None, 1, meta=NO_SESSION)
        trimmed: list[object] = []
        port.node.submit(pack(0, 0, "retention.trim", [100]), trimmed.append)
        await until(lambda: trimmed == [2])
        client.send([9, "subscribe", ["t", 1, 10], None])
        assert (await client.receive())[1] == BOOKMARK
        request_id, status, error = await client.receive()
        assert (request_id, status, error[:2]) == (9, ERROR, [0, "compacted"])
        assert error[3] == {"first_revision": 3}


async def test_a_quiet_subscription_gets_bookmarks() -> None:
    """A quiet subscription gets bookmarks, which advance past events that do not match."""
    async with served(ServerLimits(bookmark_s=0.01)) as port:
        client = await port.open()
        client.send([1, "subscribe", ["quiet", "latest", 1], None])
        assert await client.receive() == [1, BOOKMARK, 0]
        assert await client.receive() == [1, BOOKMARK, 0]
        client.send([2, "publish", ["loud", None, b"", None, None], NO_SESSION])
        with trio.fail_after(TIMEOUT_S):
            while await client.receive() != [1, BOOKMARK, 1]:
                pass


async def test_subscriptions_keep_up_with_a_bulk_load_of_other_events() -> None:
    """The log grows by more than `events_per_turn` in each turn of the event loop."""
    async with served(ServerLimits(events_per_turn=8)) as port:
        client = await port.open()
        for number in range(5):
            client.send([number + 1, "subscribe", ["rare", "latest", 100], None])
            assert (await client.receive())[1] == BOOKMARK
        for _ in range(30):
            for topic in ["rare", *["bulk"] * 40]:
                port.node.submit(pack(0, 0, "publish", [topic, None, b""]), lambda result: None)
            port.node.tick()
            await trio.lowlevel.checkpoint()
        assert port.server.streams.events_delivered >= 5 * 15


async def test_idle_subscriptions_share_one_read() -> None:
    """An event is read once for all subscriptions that wait at the end of the log, and is delivered
    only to those that match. Retention may trim what the others skipped."""
    async with served(ServerLimits(bookmark_s=60)) as port:
        client, reads = await port.open(), 0
        for number in range(100):
            client.send([number + 1, "subscribe", [f"t.{number}", "latest", 100], None])
            assert (await client.receive())[1] == BOOKMARK
        await until(lambda: _position(port, 100) == 0 and port.server.streams.idle_count == 100)
        read_events = port.node.read_events

        def counted(from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
            nonlocal reads
            reads += 1
            return read_events(from_revision, events_max, bytes_max)

        port.node.read_events = counted  # type: ignore[method-assign]
        for request_id in range(101, 151):
            await client.request(request_id, "publish", "u", None, b"", None, None, meta=NO_SESSION)
        assert port.node.machine.revision == 50
        assert reads <= 50
        await client.request(201, "retention.set", ">", None, 1, meta=NO_SESSION)
        trimmed: list[object] = []
        port.node.submit(pack(0, 0, "retention.trim", [100]), trimmed.append)
        await until(lambda: bool(trimmed))
        client.send([202, "publish", ["t.7", None, b"", None, None], NO_SESSION])
        responses = [await client.receive() for _ in range(2)]
        (request_id, _, (number, events)) = next(each for each in responses if each[1] == EVENTS)
        assert (request_id, number, [event[1] for event in events]) == (8, 1, ["t.7"])


@pytest.mark.slow
async def test_every_reader_gets_all_matching_events() -> None:
    """Many readers with few credits each get all their events, published singly or in batches."""
    random = Random(19)
    wanted = ["a", "b", "a.*", "*.b", ">", "a.>"]
    async with served() as port:
        client, other = await port.open(), await port.open()
        for number in range(1, 61):
            client.send([number, "subscribe", [wanted[number % 6], 1, 1], None])
        received: dict[int, list[int]] = {number: [] for number in range(1, 61)}
        published: list[str] = []
        async with trio.open_nursery() as nursery:

            async def read() -> None:
                while True:
                    request_id, status, value = await client.receive()
                    if status == EVENTS:
                        received[request_id] += [event[0] for event in value[1]]
                        client.send([0, "credit", [request_id, random.randint(1, 3)], None])

            nursery.start_soon(read)
            for request_id in range(1, 80):
                topics = random.choices(
                    ["a", "b", "a.b", "b.b", "a.b.c", "c"], k=random.choice([1, 9])
                )
                batch = [[topic, None, b"", None, None] for topic in topics]
                await other.request(request_id, "publish_batch", batch, meta=NO_SESSION)
                published += topics
            expected = {
                pattern: [
                    n for n, topic in enumerate(published, 1) if Pattern(pattern).matches(topic)
                ]
                for pattern in wanted
            }
            await until(
                lambda: all(found == expected[wanted[n % 6]] for n, found in received.items())
            )
            nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_slow_reader_does_not_block_others() -> None:
    """A slow reader gets its events at its own pace, and other clients are not delayed."""
    limits = ServerLimits(unsent_bytes_max=100_000)
    async with served(limits) as port:
        slow, quick = await port.open(), await port.open()
        payload = bytes(500_000)
        slow.send([1, "subscribe", ["t", "latest", 1_000], None])
        assert (await slow.receive())[1] == BOOKMARK
        for request_id in range(1, 41):
            args = ("publish", "t", None, payload, None, None)
            assert (await quick.request(request_id, *args, meta=NO_SESSION))[0] == OK
        session = next(iter(port.server.connections)).session
        assert session.buffered_bytes < 4_000_000
        received: list[int] = []
        while len(received) < 40:
            _, status, value = await slow.receive()
            if status == EVENTS:
                received += [event[0] for event in value[1]]
        assert received == list(range(1, 41))


async def _publish_only(client: RawClient, request_id: int, *patterns: str) -> None:
    """Set which system topics the cluster publishes. No patterns means all topics."""
    values = {"publish_topics": list(patterns)}
    assert (await client.request(request_id, "hook.settings", values, meta=NO_SESSION))[0] == OK


@pytest.mark.parametrize("from_disk", [False, True])
async def test_publish_topics_filters_subscriptions(from_disk: bool) -> None:
    """Filtered events leave no gaps in the numbering and bookmarks advance, whether events come
    from memory or disk. The log still has them, and user topics are unaffected."""
    async with served() as port:
        client = await port.open()
        await client.request(1, "put", "k", b"1", None, None, meta=NO_SESSION)
        await _publish_only(client, 2, "hooks.cluster.*", "hooks.system.settings_changed")
        await client.request(3, "put", "k", b"2", None, None, meta=NO_SESSION)
        await client.request(4, "publish", "t", None, b"", None, None, meta=NO_SESSION)
        await client.request(5, "put", "k", b"3", None, None, meta=NO_SESSION)
        if from_disk:
            port.node.tail = Tail()
        client.send([6, "subscribe", [">", 1, 100], None])
        assert await client.receive() == [6, BOOKMARK, 0]
        _, status, (number, events) = await client.receive()
        seen = [(event[0], event[1]) for event in events]
        assert (status, number, seen) == (
            EVENTS,
            1,
            [(2, "hooks.system.settings_changed"), (5, "t")],
        )
        _, (page, _, newest) = await client.request(7, "events.read", 1, ">", None)
        assert ([event[0] for event in page], newest) == ([1, 2, 3, 4, 5, 6], 6)
        client.send([8, "subscribe", ["hooks.kv.*", 1, 100], None])
        assert await client.receive() == [8, BOOKMARK, 0]
        await until(lambda: _position(port, 8) == 6)


def _position(port: Port, request_id: int) -> int:
    """Return the last revision that a subscription on the first connection has read."""
    stream = next(iter(port.server.connections)).streams[request_id]
    assert isinstance(stream, SubscriptionStream)
    return stream.subscription.next_revision - 1


async def test_publish_topics_applies_to_open_subscriptions() -> None:
    """A change applies at once, and events that were filtered out are not delivered later."""
    async with served() as port:
        client = await port.open()
        client.send([1, "subscribe", ["hooks.kv.*", "latest", 100], None])
        assert (await client.receive())[1] == BOOKMARK
        received: list[tuple[int, int]] = []

        async def put(request_id: int) -> int:
            """Write a key, and collect the events that arrive before the response."""
            await _request(client, received, request_id, "put", "k", b"", None, None)
            return port.node.machine.revision

        first = await put(2)
        await _request(
            client, received, 3, "hook.settings", {"publish_topics": ["hooks.cluster.*"]}
        )
        await put(4)
        await until(lambda: _position(port, 1) == port.node.machine.revision)
        await _request(client, received, 5, "hook.settings", {"publish_topics": []})
        last = await put(6)
        while len(received) < 2:
            _record_events(received, await client.receive())
        assert received == [(1, first), (2, last)]


async def _request(client: RawClient, received: list[tuple[int, int]], *request: Any) -> None:
    request_id, name, *args = request
    client.send([request_id, name, args, NO_SESSION])
    while (response := await client.receive())[0] != request_id:
        _record_events(received, response)
    assert response[1] == OK


def _record_events(received: list[tuple[int, int]], response: list[Any]) -> None:
    """Record the numbers and revisions of the events in a message."""
    if response[1] == EVENTS:
        number, events = response[2]
        received += [(number + offset, event[0]) for offset, event in enumerate(events)]


async def test_a_watch_of_keys_gets_every_change() -> None:
    """Watches are part of the key-value store, so `publish_topics` does not filter them."""
    async with served() as port:
        client = await port.open()
        await _publish_only(client, 1, "hooks.cluster.*")
        await client.request(2, "put", "k", b"", None, None, meta=NO_SESSION)
        client.send([3, "subscribe", ["hooks.kv.*", 1, 100, True], None])
        assert await client.receive() == [3, BOOKMARK, 0]
        _, status, (number, events) = await client.receive()
        assert (status, number, [event[0] for event in events]) == (EVENTS, 1, [3])
        refused = await client.request(4, "subscribe", "hooks.kv.*", 1, 100, 7)
        assert refused[0] == ERROR


async def test_a_watch_of_a_prefix_costs_nothing_for_other_keys() -> None:
    """Events for other keys are not sent, and use neither numbers nor credits."""
    async with served() as port:
        client = await port.open()
        for number, key in enumerate(("a/1", "b/1", "b/2", "a/2"), 1):
            await client.request(number, "put", key, b"", None, None)
        client.send([9, "subscribe", ["hooks.kv.*", 1, 2, "a/"], None])
        assert await client.receive() == [9, BOOKMARK, 0]
        _, status, (number, events) = await client.receive()
        assert (status, number, [event[2] for event in events]) == (EVENTS, 1, ["a/1", "a/2"])
