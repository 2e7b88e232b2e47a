"""A webhook moves away from a home node that is slow."""

import trio
from trio.testing import MockClock

from hooks.configuration.definition import HandlerType
from hooks.execution.service import HookService
from pubsub import group_reads
from tests.hooks.fake_cluster import FakePort
from tests.hooks.webhooks.served_webhook import MachineCluster, Receiver
from tests.hooks.webhooks.stored_webhook import GROUP, arguments


async def test_another_node_serves_it_also_after_a_sleep(autojump_clock: MockClock) -> None:
    """Each event is sent once."""
    cluster, receiver = MachineCluster(), Receiver()
    cluster.do("webhook.add", *arguments())
    runners = {HandlerType.WEBHOOK: receiver}
    published = []

    async def member_after(events: int) -> str:
        for _ in range(events):
            published.append(cluster.do("publish", "orders.new", None, b""))
            await trio.sleep(0.5)
        (member,) = group_reads.members_of(cluster.connection, GROUP)
        return member.partition("/")[0]

    async with trio.open_nursery() as nursery:
        for node in "abc":
            port = FakePort(cluster, node)
            await nursery.start(
                HookService(port, [], runners, boot_id="1", sends_webhooks=True).run
            )
        home = await member_after(2)
        cluster.slow_nodes.add(home)
        assert await member_after(4) != home
        await trio.sleep(20)
        assert not group_reads.members_of(cluster.connection, GROUP)
        assert await member_after(1) != home
        nursery.cancel_scope.cancel()
    assert receiver.revisions == published
