"""Delivery guarantees of the hook service, on a fake cluster with virtual time."""

import pytest
import trio
from trio.testing import MockClock

from pubsub import group_reads
from tests.harness.waiting import until
from tests.hooks.fleet import assert_in_order, returns_immediately, running_fleet, takes_10_ms
from tremula.events.topics import Pattern
from tremula.runtime.api.context import HookContext


@pytest.mark.slow
async def test_every_event_runs_once_in_the_cluster_in_order_per_key(clock: MockClock) -> None:
    """Three nodes share the partitions; nothing runs twice, no key runs out of order."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        await fleet.start("a", "b", "c")
        for number in range(300):
            fleet.cluster.put(f"k{number % 20}")
            if number % 10 == 0:
                await trio.sleep(0.01)
        await fleet.until_done("h")
        assert sorted(fleet.revisions("h")) == list(range(1, 301))
        assert_in_order(fleet, "h")
        assert {run.node for run in fleet.ended} == {"a", "b", "c"}
        assert fleet.cluster.describe_group("h")["completed"] == 300


async def test_handler_receives_only_matching_events(clock: MockClock) -> None:
    """Other topics are not delivered, but the floor eventually passes them."""
    async with running_fleet() as fleet:
        fleet.add_handler("writes", returns_immediately)
        fleet.add_handler("orders", returns_immediately, pattern="orders.*")
        await fleet.start("a")
        fleet.cluster.put("k")
        fleet.cluster.do("publish", "orders.created", None, b"", None, None)
        fleet.cluster.do("publish", "billing.paid", "k", b"", None, None)
        await fleet.until_done("writes")
        await fleet.until_done("orders")
        assert fleet.revisions("writes") == [1]
        assert fleet.revisions("orders") == [2]


@pytest.mark.slow
async def test_saturated_handler_does_not_reread_events(clock: MockClock) -> None:
    """A handler that is slower than the log reads each event about once."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms, concurrency=8)
        (a,) = await fleet.start("a")
        for number in range(3000):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        assert a.port.events_read < 1.5 * 3000


@pytest.mark.slow
async def test_a_slow_handler_delays_no_other(clock: MockClock) -> None:
    """Handlers read at their own pace, and a saturated node keeps a slot for each."""

    async def slow(context: HookContext) -> None:
        await trio.sleep(1)

    async with running_fleet(
        attempts_in_flight_max=2, handler_events_max=128, read_events_max=64
    ) as fleet:
        fleet.add_handler("slow", slow, concurrency=2, priority=1)
        fleet.add_handler("fast", returns_immediately, concurrency=2)
        (a,) = await fleet.start("a")
        for number in range(500):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("fast")
        assert len(fleet.revisions("slow")) < 10
        slow_work = a.service.works[0]
        assert sum(len(p.open) for p in slow_work.partitions.values()) <= 128 + 16
        await fleet.until_done("slow", 30)


async def test_priority_orders_the_starts_for_one_event(clock: MockClock) -> None:
    """The lower number starts first on a node."""
    async with running_fleet() as fleet:
        fleet.add_handler("late", returns_immediately, priority=20)
        fleet.add_handler("early", returns_immediately, priority=10)
        await fleet.start("a")
        await trio.sleep(1)
        fleet.cluster.put("k")
        await until(lambda: len(fleet.ended) == 2)
        assert [run.handler for run in fleet.begun] == ["early", "late"]


async def test_retention_that_outran_a_handler_is_counted_and_reported(clock: MockClock) -> None:
    """Trimmed events are skipped, counted and logged, and the handler continues."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await until(lambda: fleet.cluster.describe_group("h")["floor"] == 0)
        for number in range(10):
            fleet.cluster.put(f"k{number}")
        fleet.cluster.trim(6)
        await fleet.until_done("h")
        assert fleet.revisions("h") == [7, 8, 9, 10]
        assert a.service.works[0].metrics.compacted == 6
        assert any("retention" in message for message in a.port.log.messages("error"))


async def test_idle_service_sends_only_keepalives(clock: MockClock) -> None:
    """Without events a service sends keepalives and nothing else."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("g", returns_immediately)
        await fleet.start("a")
        fleet.cluster.put("k")
        await trio.sleep(20)
        fleet.cluster.submitted.clear()
        await trio.sleep(60)
        assert {name for _, name in fleet.cluster.submitted} == {"group.keepalive"}
        assert len(fleet.cluster.submitted) <= 25


async def test_idle_handlers_share_one_operation_for_their_floors(clock: MockClock) -> None:
    """Events that match no handler cause no checkpoint, and retention does not wait for them."""
    async with running_fleet() as fleet:
        for name in "hg":
            fleet.add_handler(name, returns_immediately, pattern="orders.>")
        await fleet.start("a")
        await trio.sleep(20)
        fleet.cluster.submitted.clear()
        last = fleet.cluster.put("k")
        await trio.sleep(20)
        sent = [name for _, name in fleet.cluster.submitted if name != "group.keepalive"]
        assert sent == ["group.advance"]
        assert [fleet.cluster.describe_group(name)["floor"] for name in "hg"] == [last, last]


async def test_many_handlers_catch_up_in_long_slices(clock: MockClock) -> None:
    """Each slice costs each of them a visit, even if none of its events is for them."""
    async with running_fleet() as fleet:
        for number in range(32):
            fleet.add_handler(f"h{number}", returns_immediately, pattern="orders.>")
        for _ in range(16 * fleet.limits.read_events_max):
            fleet.cluster.put("k")
        fleet.cluster.do("publish", "orders.paid", None, b"")
        (a,) = await fleet.start("a")
        await until(lambda: len(fleet.ended) == 32)
        assert a.port.reads < 16


@pytest.mark.slow
async def test_nodes_that_start_together_join_different_groups_first(clock: MockClock) -> None:
    """No handler waits for its first member until the nodes have joined nearly all groups."""
    async with running_fleet() as fleet:
        names = [f"h{number}" for number in range(256)]
        for name in names:
            fleet.add_handler(name, returns_immediately, partitions=1)
        for node in await fleet.start("a", "b"):
            node.port.response_delay_s = 1
        await until(lambda: len(group_reads.names(fleet.cluster.connection)) == len(names))
        joins = sum(name == "group.join" for _, name in fleet.cluster.submitted)
        assert joins < 1.5 * len(names)


async def test_a_refused_definition_keeps_only_that_handler_from_running(clock: MockClock) -> None:
    """A competing group cannot get its partitions. That is reported, and other handlers run."""
    async with running_fleet() as fleet:
        fleet.add_handler("wrong", returns_immediately)
        fleet.add_handler("right", returns_immediately)
        fleet.cluster.do(
            "group.define", "hook.wrong", "hooks.kv.*", 1, "latest", 0, {"mode": "competing"}
        )
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("right")
        assert fleet.revisions("wrong") == []
        assert "partitions_fixed" in a.service.problems["wrong"]


async def test_a_changed_pattern_is_registered_with_a_higher_version(clock: MockClock) -> None:
    """The group takes the configured pattern and gets a higher version."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, pattern="hooks.kv.write_committed")
        fleet.cluster.do("group.define", "hook.h", "hooks.kv.*", 16, "latest", 0)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        described = fleet.cluster.describe_group("h")
        assert (described["pattern"], described["version"]) == ("hooks.kv.write_committed", 1)


async def test_triggered_events_bypass_publish_topics(clock: MockClock) -> None:
    """`publish_topics` filters hook events, but not manually triggered ones."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.publish_topics = (Pattern("hooks.cluster.*"),)
        await fleet.start("a")
        await until(lambda: fleet.cluster.describe_group("h")["floor"] == 0)
        fleet.cluster.put("k")
        triggered, _ = fleet.cluster.do("hook.trigger", "hooks.kv.write_committed", None, b"{}")
        await fleet.until_done("h")
        assert fleet.revisions("h") == [triggered]


@pytest.mark.slow
async def test_handlers_keep_up_with_a_bulk_load_of_other_events(clock: MockClock) -> None:
    """The log grows by more than `read_events_max` between any two turns of the service."""
    async with running_fleet(read_events_max=2) as fleet:
        fleet.add_handler("bulk", returns_immediately)
        fleet.add_handler("filtered", returns_immediately, filter='event.key == "wanted"')
        fleet.add_handler("orders", returns_immediately, pattern="orders.*")
        await fleet.start("a")
        await trio.sleep(1)
        for turn in range(30):
            for number in range(20):
                fleet.cluster.put(f"k{number}")
            if turn == 20:
                fleet.cluster.put("wanted")
                fleet.cluster.do("publish", "orders.created", None, b"", None, None)
            await trio.lowlevel.checkpoint()
        assert len(fleet.revisions("filtered")) == len(fleet.revisions("orders")) == 1


async def test_an_event_is_never_routed_by_outdated_settings(clock: MockClock) -> None:
    """The service polls for changes, and must not pass over events before its next poll."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        await fleet.start("a")
        await trio.sleep(1)
        fleet.cluster.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
        await trio.sleep(1)
        fleet.cluster.put("hidden")
        await trio.sleep(0.01)
        fleet.cluster.do("hook.settings", {"publish_topics": []})
        fleet.cluster.put("shown")
        await fleet.until_done("h")
        assert "shown" in [run.key for run in fleet.ended]
