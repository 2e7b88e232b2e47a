"""The Python client's consumers in both modes: reconnects, lost sessions, handovers and closing."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from cluster.core.machine.operations import pack
from tests.cluster.client_cluster import Cluster, client_of, cluster_of
from tests.cluster.served_node import parked_fetches
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.client.api.effects import publish, put
from tremula.client.api.groups.consumer import Consumer
from tremula.errors import Fenced, Malformed, Rejected
from tremula.limits.events import REDELIVERY_DELAY_MS_MAX

pytestmark = pytest.mark.idle_clock

MODES = pytest.mark.parametrize("mode", ["partitioned", "competing"])


@asynccontextmanager
async def cluster_with_group(
    mode: str, events: int = 0, partitions: int = 4
) -> AsyncIterator[tuple[Cluster, TrioClient]]:
    """Yield a cluster with two ports and its client, with a group "g" that has `events` pending."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        count = partitions if mode == "partitioned" else None
        await client.group("g").create("t.>", mode=mode, start="earliest", partitions=count)
        await publish_events(client, 0, events)
        yield cluster, client


async def publish_events(client: TrioClient, first: int, count: int) -> None:
    """Publish numbered events, spread over seven keys."""
    if count:
        numbers = range(first, first + count)
        await client.publish_batch([["t.a", f"k{n % 7}", b"%d" % n, None, None] for n in numbers])


async def next_numbers(consumer: Consumer, count: int) -> list[int]:
    """Return the numbers of the next events. All but the last are acked."""
    return [int((await anext(consumer)).event.data[0]) for _ in range(count)]


async def completed(client: TrioClient) -> int:
    """Return the group's count of completed events."""
    return int((await client.group("g").describe())["completed"])


@MODES
async def test_every_event_is_delivered_once_across_reconnects(mode: str) -> None:
    """Existing and new events each arrive once, while all connections are cut repeatedly."""
    async with cluster_with_group(mode, 40) as (cluster, client):
        received: list[int] = []
        async with client.group("g").consume(prefetch=8) as consumer:
            async for delivery in consumer:
                received.append(int(delivery.event.data[0]))
                assert (delivery.attempt, delivery.is_valid) == (1, True)
                if len(received) % 25 == 10:
                    cluster.cut()
                if len(received) == 40:
                    await publish_events(client, 40, 40)
                if len(received) == 80:
                    await delivery.ack()
                    break
        assert sorted(received) == list(range(80))
        assert await completed(client) == 80


@MODES
async def test_unacked_events_go_to_the_next_member(mode: str) -> None:
    """Leaving releases the unacknowledged events at once, and keeps the acks."""
    async with cluster_with_group(mode, 20) as (_, client):
        async with client.group("g").consume() as consumer:
            first = await next_numbers(consumer, 5)  # the fifth is not acked
        assert await completed(client) == 4
        async with client.group("g").consume() as consumer:
            rest = await next_numbers(consumer, 16)
        assert sorted(first[:4] + rest) == list(range(20))


@MODES
async def test_a_lost_session_invalidates_in_flight_deliveries(
    mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The ack is fenced. The consumer rejoins and the event is redelivered."""
    async with cluster_with_group(mode, 3) as (_, client):
        consumer = client.group("g").consume(auto_ack=False, ttl="600ms")
        async with consumer:
            delivery = await anext(consumer)
            await client.request("group.leave", [consumer.member])
            await until(lambda: consumer.lost == 1)
            assert not delivery.is_valid
            assert "lost its session" in caplog.text
            with pytest.raises(Fenced):
                await delivery.ack()
            again = [await anext(consumer) for _ in range(3)]
            assert delivery.revision in [item.revision for item in again]
            for item in again:
                await item.ack()
        assert await completed(client) == 3


@MODES
async def test_effects_are_applied_with_the_ack(mode: str) -> None:
    """Effects apply once or not at all. A rejected effect dead-letters the event."""
    async with cluster_with_group(mode, 2) as (_, client):
        async with client.group("g").consume(auto_ack=False) as consumer:
            delivery = await anext(consumer)
            await delivery.ack([put("seen", b"1"), publish("u.seen", b"")])
            delivery = await anext(consumer)
            with pytest.raises(Rejected) as raised:
                await delivery.ack([put("seen", b"2", expected_revision=99)])
            assert raised.value.code == "revision_mismatch"
        entry = await client.get("seen")
        assert entry is not None
        assert entry.value == b"1"
        assert (await client.group("g").describe())["dead_held"] == 1


@MODES
async def test_a_nacked_event_is_redelivered(mode: str) -> None:
    """It arrives as a new attempt. In a partitioned group, later events of its key follow it."""
    async with cluster_with_group(mode, 8) as (_, client):
        async with client.group("g").consume(auto_ack=False) as consumer:
            seen: list[tuple[int, int]] = []
            while len(seen) < 9:
                delivery = await anext(consumer)
                number = int(delivery.event.data[0])
                seen.append((number, delivery.attempt))
                if (number, delivery.attempt) == (0, 1):
                    await delivery.nack("0s", "not now")
                else:
                    await delivery.ack()
        assert sorted(seen) == sorted([(0, 1), (0, 2), *((n, 1) for n in range(1, 8))])
        if mode == "partitioned":
            assert seen.index((0, 2)) < seen.index((7, 1))  # the same key
        assert await completed(client) == 8


async def test_a_nacked_batch_keeps_the_order_of_its_key() -> None:
    """In a partitioned group, nacked events of a key return in order, before later events."""
    async with cluster_with_group("partitioned", partitions=1) as (_, client):
        await client.publish_batch([["t.a", "k", b"%d" % n] for n in range(6)])
        async with client.group("g").consume(auto_ack=False) as consumer:
            for delivery in [await anext(consumer) for _ in range(4)]:
                await delivery.nack("1ms")
            numbers = []
            for _ in range(6):
                delivery = await anext(consumer)
                numbers.append(int(delivery.event.data[0]))
                await delivery.ack()
        assert numbers == [0, 1, 2, 3, 4, 5]


@MODES
async def test_a_failed_join_affects_only_that_consumer(mode: str) -> None:
    """It gets the error, and the client and its other consumers continue.

    A full group is another reason for a failed join.
    """
    async with cluster_with_group(mode, 1) as (_, client):
        group = client.group("g")
        async with group.consume() as consumer, group.consume("a b") as other:
            for invalid in (other, group.consume(ttl="1ms")):
                with pytest.raises(Rejected) as raised:
                    await anext(invalid)
                assert raised.value.code == "malformed"
            for prefetch in (-1, 0, 1.5):
                with pytest.raises(Malformed):
                    group.consume(prefetch=prefetch)  # type: ignore[arg-type]
            assert (await anext(consumer)).event.data[0] == b"0"


@MODES
async def test_a_malformed_settlement_settles_nothing(mode: str) -> None:
    """The call raises at once, the event stays in flight, and the consumer continues."""
    async with cluster_with_group(mode, 2) as (_, client):
        async with client.group("g").consume(auto_ack=False) as consumer:
            delivery = await anext(consumer)
            for invalid in (
                delivery.nack(-1),
                delivery.nack(f"{REDELIVERY_DELAY_MS_MAX + 1}ms"),
                delivery.nack(1_000),  # type: ignore[arg-type]
                delivery.nack("0s", 5),  # type: ignore[arg-type]
                delivery.extend(-1),
                delivery.dead_letter(None),  # type: ignore[arg-type]
                delivery.ack([["put", ["\ud800", b""]]]),
                delivery.ack([[]]),
            ):
                with pytest.raises(Malformed):
                    await invalid
            with pytest.raises(Malformed):
                delivery.ack_nowait([put("k", b"", ttl=f"{2**70}ms")])
            assert delivery.is_valid
            await delivery.dead_letter("a name of a file: \udcff")
            await (await anext(consumer)).ack()
            assert consumer.lost == 0
        (letter,) = await client.group("g").dead_letters()
        assert letter["error"] == "a name of a file: ?"


@MODES
async def test_a_dead_lettered_event_is_kept_by_the_group(mode: str) -> None:
    """The event becomes a dead letter and does not count as completed."""
    async with cluster_with_group(mode, 1) as (_, client):
        async with client.group("g").consume(auto_ack=False) as consumer:
            await (await anext(consumer)).dead_letter("cannot be read")
        described = await client.group("g").describe()
        assert (described["dead_held"], described["completed"]) == (1, 0)


@MODES
async def test_a_dead_letter_records_the_error_of_each_attempt(mode: str) -> None:
    """This includes the errors of nacks."""
    async with cluster_with_group(mode, 1) as (_, client):
        async with client.group("g").consume(auto_ack=False) as consumer:
            await (await anext(consumer)).nack("0s", "no connection")
            await (await anext(consumer)).nack("0s")
            await (await anext(consumer)).dead_letter("cannot be read")
        letter = await client.request("dlq.show", ["g", 1])
        failures = [(each["number"], each["error"]) for each in letter["failures"]]
        assert failures == [(1, "no connection"), (2, "nacked"), (3, "cannot be read")]
        assert all(
            0 <= letter["wall_ms"] - each["ended_ms"] < 60_000 for each in letter["failures"]
        )


@MODES
async def test_a_redriven_dead_letter_is_redelivered(mode: str) -> None:
    """It is the original event under a new revision, and only this group receives it."""
    async with cluster_with_group(mode, 1) as (_, client):
        await client.group("other").create(">", start="earliest")
        async with client.group("g").consume(auto_ack=False) as consumer:
            first = await anext(consumer)
            await first.dead_letter("not yet")
            await client.group("g").redrive([first.revision])
            again = await anext(consumer)
            assert (again.event.revision, again.event.data) == (1, first.event.data)
            assert (again.replayed, again.redrives, again.revision) == (True, 1, 2)
            await again.ack()
        async with client.group("other").consume() as consumer:
            await anext(consumer)
            await client.publish("t.b", b"")
            assert (await anext(consumer)).event.topic == "t.b"


@MODES
async def test_a_paused_group_delivers_nothing(mode: str) -> None:
    """After a resume, delivery continues where it stopped."""
    async with cluster_with_group(mode) as (_, client):
        group = client.group("g")
        await group.pause()
        async with group.consume() as consumer:
            await publish_events(client, 0, 3)
            with trio.move_on_after(0.2):
                raise AssertionError(await anext(consumer))
            await group.resume()
            assert sorted(await next_numbers(consumer, 3)) == [0, 1, 2]


@MODES
async def test_deleting_a_group_stops_its_consumers(mode: str) -> None:
    """The consumer raises `unknown_group`, immediately if the group never existed."""
    async with cluster_with_group(mode, 1) as (_, client):
        with pytest.raises(Rejected) as raised:
            await anext(client.group("other").consume())
        assert raised.value.code == "unknown_group"
        consumer = client.group("g").consume(ttl="600ms")
        await anext(consumer)
        await client.group("g").delete()
        with pytest.raises(Rejected) as raised:
            await anext(consumer)
        assert raised.value.code == "unknown_group"


@pytest.mark.slow
async def test_two_members_share_the_partitions() -> None:
    """A second member gets its partitions once the first has settled their in-flight events."""
    async with cluster_with_group("partitioned", 60) as (_, client):
        received: list[int] = []
        finished = trio.Event()

        async def consume(wait_for: int) -> None:
            async with client.group("g").consume(prefetch=4) as consumer:
                async for delivery in consumer:
                    received.append(int(delivery.event.data[0]))
                    per_member[consumer.member] = per_member.get(consumer.member, 0) + 1
                    await delivery.ack()
                    if len(received) >= wait_for:
                        return finished.set()

        per_member: dict[str, int] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, 240)
            await until(lambda: len(received) >= 10)
            nursery.start_soon(consume, 240)
            await until(lambda: len(per_member) == 2 or len(received) == 60)
            for first in range(60, 240, 20):
                await publish_events(client, first, 20)
                await until(lambda first=first: len(received) >= first)  # type: ignore[misc]
            await finished.wait()
            nursery.cancel_scope.cancel()
        assert sorted(received) == list(range(240))
        assert len(per_member) == 2


async def test_a_partition_handover_waits_for_in_flight_events() -> None:
    """The next owner starts after the previous owner's last ack."""
    async with cluster_with_group("partitioned", 2, partitions=1) as (_, client):
        group = client.group("g")
        # With one partition and two members the owner keeps it, so the test closes the owner.
        async with group.consume("a", auto_ack=False) as first:
            held = await anext(first)
            async with group.consume("b", auto_ack=False) as second:
                await held.ack()
                await (await anext(first)).ack()
                await first.aclose()
                await publish_events(client, 2, 1)
                assert (await anext(second)).event.data[0] == b"2"


async def test_floors_advance_past_unrelated_events() -> None:
    """When a consumer closes, the floors advance past events that do not match its pattern."""
    async with cluster_with_group("partitioned", 1) as (_, client):
        async with client.group("g").consume() as consumer:
            await (await anext(consumer)).ack()
            await client.publish("u.other", b"")
            revision = await client.publish("t.a", b"9", key="k0")
            await (await anext(consumer)).ack()
        described = await client.group("g").describe()
        assert {item["floor"] for item in described["partitions"]} == {revision}


async def test_a_waiting_fetch_writes_no_log_entry() -> None:
    """A parked fetch proposes nothing until an event arrives."""
    async with (
        cluster_with_group("competing") as (cluster, client),
        client.group("g").consume() as consumer,
    ):
        await until(lambda: sum(parked_fetches(server) for server in cluster.servers) == 1)
        before = cluster.node.operations
        await trio.sleep(0.3)
        assert cluster.node.operations == before
        await publish_events(client, 0, 1)
        assert await next_numbers(consumer, 1) == [0]


async def test_a_parked_fetch_does_not_block_other_mutations() -> None:
    """More mutations than fit in the client's window complete while a fetch waits."""
    async with cluster_with_group("competing") as (cluster, client), client.group("g").consume():
        await until(lambda: sum(parked_fetches(server) for server in cluster.servers) == 1)
        for number in range(300):
            await client.put("k", b"%d" % number)


async def test_members_of_a_competing_group_share_the_events() -> None:
    """Each event goes to exactly one member."""
    async with cluster_with_group("competing", 100) as (_, client):
        received: list[int] = []

        async def consume() -> None:
            async with client.group("g").consume(prefetch=10) as consumer:
                async for delivery in consumer:
                    received.append(int(delivery.event.data[0]))
                    await delivery.ack()

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(consume)
            await until(lambda: len(received) == 100)
            nursery.cancel_scope.cancel()
        assert sorted(received) == list(range(100))
        assert await completed(client) == 100


@MODES
async def test_a_backlog_arrives_as_a_subscriber_gets_it(mode: str) -> None:
    """Large fetches are packed, but every field and its type is the same, also of system events."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        await client.group("g").create(">", mode=mode, start="latest")
        first = await client.put("k", b"v")
        await client.publish("t.b", b"x", headers={"h": "v"}, content_type="text/plain")
        await publish_events(client, 0, 300)
        last = await client.put("k", b"w")
        count = last - first + 1
        async with client.subscribe(">", start=first) as subscription:
            expected = [await anext(subscription) for _ in range(count)]
        async with client.group("g").consume() as consumer:
            received = [(await anext(consumer)).event for _ in range(count)]
        assert [(type(each), each) for each in received] == [(type(e), e) for e in expected]
        assert await completed(client) == count - 1


async def trim_to_ten_events(cluster: Cluster, client: TrioClient) -> None:
    await client.request("retention.set", ["t.>", None, 10])
    results: list[object] = []
    cluster.node.submit(pack(0, 0, "retention.trim", [100]), results.append)
    await until(lambda: bool(results))


@MODES
async def test_events_that_retention_deletes_are_reported(
    mode: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some are deleted before the consumer starts, and some while it runs."""
    monkeypatch.setattr("tremula.client.api.groups.consumer_warnings.CHECK_INTERVAL_S", 0.01)
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        group = client.group("g")
        await group.create("t.>", mode=mode, protected=False)
        await publish_events(client, 0, 300)
        await trim_to_ten_events(cluster, client)
        async with group.consume() as consumer:
            for _ in range(10):
                await (await anext(consumer)).ack()
                assert consumer.lost_events == 290
            await group.pause()
            await publish_events(client, 300, 15)
            await trim_to_ten_events(cluster, client)
            await until(lambda: consumer.lost_events == 295)
    first, second = caplog.messages
    assert "lost 290 events" in first
    assert "lost 295 events" in second


async def test_a_deleted_redelivery_is_reported() -> None:
    """The consumer closes before its next regular check."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        group = client.group("g")
        await group.create("t.>", mode="competing", protected=False)
        await publish_events(client, 0, 1)
        async with group.consume() as consumer:
            delivery = await anext(consumer)
            await group.pause()
            await delivery.nack("0s")
            await publish_events(client, 1, 10)
            await trim_to_ten_events(cluster, client)
            await group.resume()
            assert await next_numbers(consumer, 1) == [1]
        assert consumer.lost_events == 1


async def test_a_shared_member_name_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """A name whose consumer has left is free."""
    async with (
        cluster_with_group("partitioned", 9) as (cluster, client),
        client_of(cluster) as other,
    ):
        async with client.group("g").consume("m") as earlier:
            await anext(earlier)
        async with client.group("g").consume("m") as first:
            await anext(first)
            assert not caplog.messages
            async with other.group("g").consume("m"):
                await until(lambda: "already has a member m" in caplog.text)
        # Both describe the group before either joins.
        async with client.group("g").consume("n"), client.group("g").consume("n"):
            await until(lambda: "already has a member n" in caplog.text)


@MODES
async def test_a_stall_at_the_prefetch_limit_is_reported(
    mode: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The program asks for a fifth event without having acknowledged any."""
    monkeypatch.setattr("tremula.client.api.groups.consumer_warnings.CHECK_INTERVAL_S", 0.01)
    async with (
        cluster_with_group(mode, 9) as (_, client),
        client.group("g").consume(prefetch=4, auto_ack=False) as consumer,
        trio.open_nursery() as nursery,
    ):
        held = [await anext(consumer) for _ in range(4)]
        nursery.start_soon(next_numbers, consumer, 1)
        await until(lambda: "prefetch limit" in caplog.text)
        for delivery in held:
            await delivery.ack()
    assert len(caplog.messages) == 1


async def test_waiting_acknowledgements_are_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group has no space for another dead letter."""
    monkeypatch.setattr("tremula.client.api.groups.consumer_warnings.CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr("pubsub.consumer_groups.checkpoint.DEAD_LETTERS_MAX", 0)
    async with (
        cluster_with_group("partitioned", 1) as (_, client),
        client.group("g").consume() as consumer,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon((await anext(consumer)).dead_letter, "invalid")
        await until(lambda: "acknowledgements are waiting" in caplog.text)
        monkeypatch.undo()


@MODES
async def test_a_consumer_that_has_left_does_not_join_again(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can learn that its session is gone before it has read the response to its leaving."""
    leave = Consumer._leave

    async def leave_slowly(consumer: Consumer) -> None:
        await leave(consumer)
        await trio.sleep(4)  # sleep: longer than the interval of keepalives

    monkeypatch.setattr(Consumer, "_leave", leave_slowly)
    async with cluster_with_group(mode, 1) as (_, client):
        async with client.group("g").consume(ttl="9s") as consumer:
            await (await anext(consumer)).ack()
        assert ((await client.group("g").describe())["members"], consumer.lost) == ([], 0)
