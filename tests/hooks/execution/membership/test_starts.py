"""Where handlers, groups and subscriptions start in the log."""

from pathlib import Path
from typing import Any

import pytest
from trio.testing import MockClock

from cluster.core.machine.operations import VERSION
from hooks.replicated import abandoned
from pubsub import group_reads, retention_rules
from tests.harness.cli_node import running_node
from tests.harness.entries import Driver
from tests.harness.waiting import until, until_sync
from tests.hooks.fake_cluster import FakeCluster
from tests.hooks.fleet import Fleet, returns_immediately, running_fleet
from tests.hooks.webhooks.stored_webhook import add
from tremula.client.blocking import open_client

SCOPES: dict[str, dict[str, Any]] = {
    "cluster": {},
    "node": {"scope": "node"},
    "leader": {"scope": "leader"},
    "selector": {"scope": "selector", "selector": {"disk": "ssd"}},
}
WITH_SSD = {"b": {"disk": "ssd"}}


def with_gap(version: int = VERSION) -> tuple[Driver, list[int]]:
    """Return a log in which retention has removed events that are newer than the retained ones."""
    driver = Driver(version=version)
    kept = [driver.do("publish", "orders.paid", f"k{number}", b"") for number in range(20)]
    for _ in range(5):
        driver.do("publish", "orders.viewed", None, b"")
    driver.do("retention.set", "orders.viewed", None, 1)
    assert driver.do("retention.trim", 100) == 4
    return driver, kept


def floor_of(driver: Driver, group: str) -> int:
    described = group_reads.describe(driver.connection, group)
    assert described is not None
    return int(min(each["floor"] for each in described["partitions"]))


@pytest.mark.parametrize("start", ["earliest", ["time", 0]])
@pytest.mark.parametrize("mode", ["partitioned", "competing"])
def test_a_group_starts_before_the_gaps_of_other_topics(start: object, mode: str) -> None:
    """So does one that seeks. An explicit revision is refused, because events are missing."""
    driver, kept = with_gap()
    assert driver.do("group.define", "new", "orders.*", 1, start, 0, {"mode": mode}) < kept[0]
    driver.do("group.define", "old", "orders.*", 1, "latest", 0, {"mode": mode})
    assert driver.do("group.seek", "old", start) < kept[0]
    assert driver.do("group.seek", "old", kept[0]).code == "compacted"


def test_older_entries_start_after_the_gap() -> None:
    """They must apply as they did, so the nodes warn."""
    driver, kept = with_gap(version=12)
    assert driver.do("group.define", "g", "orders.*", 1, "earliest", 0) > kept[-1]
    driver.do("group.seek", "g", ["time", 0])
    driver.do("group.define", "whole", "orders.viewed", 1, "earliest", 0)
    warnings = driver.machine.warnings
    assert [fields["group"] for _, fields in warnings] == ["g", "g"]
    assert "cluster event replay" in warnings[0][0]


def test_a_webhook_starts_before_the_gap_and_does_not_report_it() -> None:
    """What retention removed before the webhook existed is not its loss."""
    driver, kept = with_gap()
    name = "ep_shop"
    add(driver, start="earliest")
    assert floor_of(driver, f"hook.{name}") < kept[0]
    driver.do("hook.disable", name)
    assert driver.do("webhook.abandon", driver.machine.steady_ms, []) == 1
    assert abandoned.describe(driver.connection, name)["gap"] is None


def test_consumers_and_subscriptions_get_every_retained_event(tmp_path: Path) -> None:
    """They read across the gap, through the client port."""
    with running_node(tmp_path) as endpoint, open_client(endpoint) as client:
        kept = [client.publish("orders.paid", b"", key=f"k{number}") for number in range(20)]
        viewed = [client.publish("orders.viewed", b"") for _ in range(5)]
        kept.append(viewed[-1])
        client.request("retention.set", ["orders.viewed", None, 1])
        until_sync(lambda: client.request("events.get", [viewed[-2]]) is None)
        with client.subscribe("orders.*", "earliest") as events:
            assert [next(events).revision for _ in kept] == kept
        for mode in ("partitioned", "competing"):
            group = client.group(mode)
            group.create("orders.*", mode=mode, start="earliest")
            with group.consume() as deliveries:
                assert sorted(next(deliveries).event.revision for _ in kept) == kept


def publish_around_gap(cluster: FakeCluster) -> list[int]:
    """Publish events of two topics, remove the newer ones, and return those that are left."""
    kept = [cluster.do("publish", "orders.paid", f"k{number}", b"") for number in range(20)]
    viewed = [cluster.do("publish", "orders.viewed", None, b"") for _ in range(5)]
    query = "DELETE FROM event_batches WHERE first_revision BETWEEN ? AND ?"
    cluster.connection.execute(query, (viewed[0], viewed[-2]))
    retention_rules.record_trim(cluster.connection, "orders.viewed", viewed[-2])
    return [*kept, viewed[-1]]


async def until_handled(fleet: Fleet, revisions: list[int]) -> None:
    await until(lambda: revisions[-1] in fleet.revisions("h", "b"))
    await until(lambda: len(fleet.begun) == len(fleet.ended))
    assert sorted(fleet.revisions("h", "b")) == revisions


@pytest.mark.parametrize("scope", SCOPES)
async def test_a_handler_gets_every_retained_event(scope: str, clock: MockClock) -> None:
    """It does not report the earlier gap as a loss."""
    async with running_fleet() as fleet:
        kept = publish_around_gap(fleet.cluster)
        fleet.cluster.set_leader("b")
        fleet.add_handler("h", returns_immediately, pattern="orders.*", **SCOPES[scope])
        (node,) = await fleet.start("b", labels=WITH_SSD)
        await until_handled(fleet, kept)
        assert node.service.works[0].metrics.compacted == 0
        assert node.port.log.messages("error") == []


@pytest.mark.parametrize("scope", ["leader", "selector", "cluster"])
async def test_events_wait_for_the_first_node_that_can_run_a_handler(
    scope: str, clock: MockClock
) -> None:
    """A handler starts when it is registered, even if that node is out of scope or broken."""
    async with running_fleet() as fleet:
        fleet.cluster.put("before")
        fleet.add_handler("h", returns_immediately, start="latest", **SCOPES[scope])
        if scope == "cluster":
            fleet.load_problems = {"h": "the command is not allowed"}
        (first,) = await fleet.start("a")
        await first.service.wait_settled()
        written = [fleet.cluster.put(f"k{number}") for number in range(3)]
        fleet.load_problems = {}
        fleet.cluster.set_leader("b")
        await fleet.start("b", labels=WITH_SSD)
        await until_handled(fleet, written)
