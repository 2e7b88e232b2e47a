"""A webhook is changed or deleted while a node still acts on its earlier definition."""

from typing import Any

import trio
from trio.testing import MockClock

from pubsub import group_reads
from tests.harness.entries import Driver
from tests.harness.waiting import until
from tests.hooks.fake_cluster import FakePort
from tests.hooks.webhooks.served_webhook import MachineCluster, serving
from tests.hooks.webhooks.stored_webhook import GROUP, add, arguments


def test_a_late_node_does_not_recreate_the_group_of_a_deleted_webhook() -> None:
    """That group would hold back retention, and block the name for other partition counts."""
    driver = Driver()
    add(driver, partitions=1)
    driver.do("webhook.delete", "ep_shop")
    late = ("group.define", GROUP, "orders.>", 1, "latest", 1)
    assert driver.do(*late).code == "unknown_webhook"
    assert group_reads.names(driver.connection) == []
    assert add(driver, partitions=1, pattern="refunds.>") == 1
    assert driver.do(*late).code == "definition_conflict"


async def test_a_node_that_was_joining_a_deleted_webhook_serves_its_successor(
    autojump_clock: MockClock,
) -> None:
    """The successor has another number of partitions, so the first join can never succeed."""
    port = FakePort(cluster := MachineCluster(), "a")
    cluster.members = [("a", "")]
    port.response_delay_s = 0.1
    async with serving(port, partitions=1) as receiver:
        cluster.do("publish", "orders.new", None, b"")  # wakes it
        await until(lambda: ("a", "group.join") in cluster.submitted)
        cluster.do("webhook.delete", "ep_shop")
        port.responses_to_lose = 1
        cluster.do("webhook.add", *arguments(partitions=2))
        revision = cluster.do("publish", "orders.new", None, b"")
        await until(lambda: receiver.revisions == [revision])


async def test_a_resent_event_of_an_earlier_pattern_does_not_block_its_key(
    autojump_clock: MockClock,
) -> None:
    """It can never be sent, so it is dead-lettered even with `on_failure = "block"`."""
    port = FakePort(cluster := MachineCluster(), "a")
    cluster.members = [("a", "")]
    settings: Any = {"on_failure": "block", "order_by": "handler"}
    async with serving(port, **settings) as receiver:
        old = cluster.do("publish", "orders.new", None, b"")
        await until(lambda: receiver.revisions == [old])
        cluster.do("hook.disable", "ep_shop")
        await trio.sleep(1)  # sleep: virtual time, in which the service notices the pause
        cluster.do("replay.start", GROUP, old, old)
        cluster.do("webhook.change", *arguments(version=2, pattern="refunds.>", **settings))
        cluster.do("hook.enable", "ep_shop")
        new = cluster.do("publish", "refunds.new", None, b"")
        await until(lambda: receiver.revisions == [old, new] and cluster.dead_letters("ep_shop"))
