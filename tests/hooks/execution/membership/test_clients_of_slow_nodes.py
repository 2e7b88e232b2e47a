"""Clients leave a slow node if they can, and are served by it otherwise."""

from contextlib import AbstractAsyncContextManager
from random import Random

import pytest

from cluster.features.handlers.workers import WorkerSessions
from simulation.node.machine import CLIENT_PORT
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, slow_down, write_for
from tests.simulation.mutants.mutant import edit
from tremula.client import ClientOptions, TrioClient, open_trio_client

pytestmark = pytest.mark.slow


def client_of(cluster: Cluster, *names: str) -> AbstractAsyncContextManager[TrioClient]:
    return open_trio_client(
        [(name, CLIENT_PORT) for name in names],
        network=cluster._run.site.links.at("client-200"),
        random=Random(1),
        options=ClientOptions(timeout="30s"),
    )


def test_a_subscriber_leaves_a_slow_node() -> None:
    """None of its requests times out, so only the node can tell it."""

    async def scenario(cluster: Cluster) -> None:
        slow = a_follower(cluster)
        async with (
            client_of(cluster, slow, cluster.leader) as client,
            client_of(cluster, cluster.leader) as writer,
            client.subscribe("news") as events,
        ):
            await slow_down(cluster, [slow], 1)
            for _ in range(6):
                revision = await writer.publish("news", b"")
                assert (await anext(aiter(events))).revision == revision
                await cluster.sleep(0.3)
            assert (await client.status())["node"] != slow

    SimulatedCluster(0).run(scenario)


def test_a_client_leaves_a_node_whose_attempts_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so even if the node's notice does not arrive."""
    edit("no_notice", WorkerSessions.redirect_if_slow, "not is_worker", "False")(monkeypatch)

    async def scenario(cluster: Cluster) -> None:
        slow = a_follower(cluster)
        await slow_down(cluster, [slow], 5)
        assert await write_for(cluster, 0, via=slow) < 4

    SimulatedCluster(0).run(scenario)


def test_a_client_leaves_a_node_that_has_recovered_and_is_slow_again() -> None:
    """The node sends no notice, because its probes are delayed too."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.leader
        first, second = (name for name in cluster.names if name != leader)
        async with client_of(cluster, first, second) as client:
            for _ in range(3):
                await client.put("k", b"quick")
                slow = (await client.status())["node"]
                for other in cluster.names:
                    cluster.slow_link(slow, other, 6)
                await client.put("k", b"v", timeout="5s")
                cluster.heal()
                await cluster.sleep(7)

    SimulatedCluster(0).run(scenario)


@pytest.mark.parametrize("others", [(), pytest.param(("nowhere",), marks=pytest.mark.full)])
def test_a_client_that_reaches_no_other_node_is_served(others: tuple[str, ...]) -> None:
    """Each write takes longer than the usual timeout of an attempt."""

    async def scenario(cluster: Cluster) -> None:
        slow = a_follower(cluster)
        await slow_down(cluster, [slow], 5)
        async with client_of(cluster, slow, *others) as client:
            await client.put("k", b"v")
            assert await client.get("k") is not None

    SimulatedCluster(0).run(scenario)
