"""What keeps a follower from applying in batches, and which entries notify which components."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from cluster.core.node.replica import Replica
from simulation.testing import Cluster, SimulatedCluster
from tremula import Client
from tremula.runtime.api.decorators import hook, job

pytestmark = pytest.mark.slow


def replicas(cluster: Cluster) -> list[Replica]:
    return [machine.node.replica for machine in cluster._run.machines.values()]


def count_nodes_with_waiters(cluster: Cluster) -> int:
    return sum(any(waits() for waits in replica.waiters) for replica in replicas(cluster))


async def subscribe(client: Client) -> None:
    async with client.subscribe("orders.*") as events:
        await anext(events)


async def hold_lock(client: Client) -> None:
    async with client.lock("report", ttl="1h"):
        await trio.sleep_forever()


@pytest.mark.parametrize("wait", [subscribe, hold_lock])
def test_only_the_node_of_a_waiting_client_has_waiters(
    wait: Callable[[Client], Awaitable[None]],
) -> None:
    """A stream or a pending request counts, but an idle connection does not."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client, trio.open_nursery() as nursery:
            await client.put("k", b"v")
            await cluster.sleep(0.5)
            assert count_nodes_with_waiters(cluster) == 0
            nursery.start_soon(wait, client)
            await cluster.sleep(2)
            assert count_nodes_with_waiters(cluster) == 1
            nursery.cancel_scope.cancel()

    SimulatedCluster(0).run(scenario)


@pytest.mark.parametrize("decorator", [hook, job])
def test_every_node_with_a_handler_has_waiters(decorator: Callable) -> None:
    """Any entry may have work for it."""

    @decorator("orders")
    def handle(context: object) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(0.5)
        assert count_nodes_with_waiters(cluster) == len(replicas(cluster))

    SimulatedCluster(0).run(scenario, hooks=[handle])


def test_writes_of_keys_and_events_change_no_metadata() -> None:
    """The components that follow tokens, rules and assignments are not called for them."""

    async def scenario(cluster: Cluster) -> None:
        calls: list[None] = []
        async with cluster.client() as client:
            await client.put("k", b"opens a session")
            await cluster.sleep(0.5)
            for replica in replicas(cluster):
                replica.on_metadata.append(lambda: calls.append(None))
            await client.put("k", b"v")
            await client.publish("orders.created", b"")
            await client.delete("k")
            assert not calls
            async with client.lock("report"):
                assert calls

    SimulatedCluster(0).run(scenario)
