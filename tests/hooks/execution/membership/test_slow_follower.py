"""A follower that lags leaves its hooks to the other nodes until it has recovered."""

import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import permutations
from math import inf
from random import Random

import pytest

from pubsub import group_reads
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, node_of
from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import HookContext, hook
from tremula.client import TrioClient
from tremula.errors import Overloaded

pytestmark = pytest.mark.slow

Fault = Callable[[Cluster, str], None]


@hook("orders.placed")
async def somewhere(context: HookContext) -> None:
    pass


@hook("orders.rare", scope="node")
async def everywhere(context: HookContext) -> None:
    pass


def slow_link(cluster: Cluster, node: str) -> None:
    for other in cluster.names:
        cluster.slow_link(other, node, 0.8)


def slow_disk(cluster: Cluster, node: str) -> None:
    cluster.slow_disk(node, 0.3)


def slow_cpu(cluster: Cluster, node: str) -> None:
    node_of(cluster, node).on_applied.append(partial(cluster._machine(node).charge_time, 0.6))


async def owners(client: TrioClient, group: str = "hook.somewhere") -> set[str]:
    described = await client.group(group).describe()
    return {str(each["owner"]).partition("/")[0] for each in described["partitions"]}


async def publish_until(cluster: Cluster, client: TrioClient, expected: set[str]) -> None:
    """Publish events until the partitions belong to these nodes."""

    async def has_moved() -> bool:
        await client.publish("orders.placed", b"", key=str(cluster.now))
        await cluster.sleep(0.3)
        return await owners(client) == expected

    await cluster.eventually(has_moved, within_s=15)


def client_of_leader(cluster: Cluster) -> AbstractAsyncContextManager[TrioClient]:
    return cluster._run.open_client(100, Random(1), first=cluster.leader)


@pytest.mark.parametrize("fault", [slow_link, slow_disk])
def test_a_slow_follower_gives_up_its_partitions_until_it_recovers(fault: Fault) -> None:
    """Neither move repeats an event."""

    async def scenario(cluster: Cluster) -> None:
        slow, everyone = a_follower(cluster), set(cluster.names)
        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, everyone)
            fault(cluster, slow)
            await publish_until(cluster, client, everyone - {slow})
            assert await owners(client, f"hook.everywhere@{slow}") == {slow}
            cluster.heal()
            await cluster.sleep(8)
            assert slow not in await owners(client)
            await publish_until(cluster, client, everyone)
            await cluster.sleep(1)
            handled = [each.key for each in cluster.attempts("somewhere")]
            cluster.assert_exactly_once("orders.placed", handled)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.parametrize("commits", [True, False])
def test_a_slow_follower_leaves_when_its_last_checkpoint_has_committed(commits: bool) -> None:
    """It needs no response for that, and repeats no event however long the commit takes."""

    async def scenario(cluster: Cluster) -> None:
        slow, everyone = a_follower(cluster), set(cluster.names)
        node = node_of(cluster, slow)
        start, is_losing = node.client.start, True

        def lose_checkpoints(operation: bytes, done: Callable[[object], None]) -> None:
            if not is_losing or b"group.checkpoint" not in operation:
                start(operation, done)
            elif commits:
                start(operation, lambda result: None)

        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, everyone)
            node.client.start = lose_checkpoints
            await client.publish_batch([["orders.placed", key, b""] for key in "abcdefghijkl"])
            slow_link(cluster, slow)
            await cluster.eventually(node.hooks.slow_nodes)
            await cluster.sleep(0.5 if commits else 6)
            assert slow not in await owners(client)
            members = (await client.group("hook.somewhere").describe())["members"]
            assert len(members) == (2 if commits else 3)
            is_losing = False
            await publish_until(cluster, client, everyone - {slow})
            await cluster.sleep(1)
            handled = [each.key for each in cluster.attempts("somewhere")]
            cluster.assert_exactly_once("orders.placed", handled)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.parametrize("has_quorum", [True, False])
def test_a_follower_that_is_cut_off_again_gives_up_its_partitions(has_quorum: bool) -> None:
    """It returns often enough to keep its session. Outages of the whole cluster do not count."""

    async def scenario(cluster: Cluster) -> None:
        flapping = a_follower(cluster)
        others = [name for name in cluster.names if name != flapping]
        sides = [flapping, others] if has_quorum else cluster.names
        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, set(cluster.names))
            for _ in range(2):
                cluster.partition(*sides)
                await cluster.sleep(3)
                cluster.heal()
                await cluster.sleep(2)
            assert await owners(client) == set(others if has_quorum else cluster.names)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_follower_that_is_paused_again_gives_up_its_partitions(is_alone: bool) -> None:
    """Its probes are fast while it runs. Pauses of the whole cluster do not count."""

    async def scenario(cluster: Cluster) -> None:
        paused, everyone = a_follower(cluster), set(cluster.names)
        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, everyone)
            for _ in range(2):
                assert await owners(client) == everyone
                for name in [paused] if is_alone else cluster.names:
                    cluster.freeze(name, 2.5)
                await cluster.sleep(3.5)
            slow = {paused} if is_alone else set()
            assert node_of(cluster, paused).hooks.slow_nodes() == slow
            assert await owners(client) == everyone - slow

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_a_follower_that_crashes_again_does_not_inherit_its_own_partitions() -> None:
    """They would wait for a second session to expire. It takes its share once it stays up."""

    async def scenario(cluster: Cluster) -> None:
        crashing, everyone = a_follower(cluster), set(cluster.names)
        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, everyone)
            cluster.crash(crashing)
            await cluster.sleep(2)
            cluster.restart(crashing)
            await cluster.sleep(3)
            async with cluster._run.open_client(101, Random(1), first=crashing) as local:
                assert not any(row["problem"] for row in await local.hooks.list())
            cluster.crash(crashing)
            await cluster.sleep(5.5)
            assert await owners(client) == everyone - {crashing}
            cluster.restart(crashing)
            await publish_until(cluster, client, everyone)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_a_follower_with_a_slow_cpu_stays_out_while_it_is_idle() -> None:
    """Its probes are writes, so they are slow without any events."""

    async def scenario(cluster: Cluster) -> None:
        slow = a_follower(cluster)
        async with client_of_leader(cluster) as client:
            slow_cpu(cluster, slow)
            await publish_until(cluster, client, set(cluster.names) - {slow})
            for _ in range(15):
                await cluster.sleep(1)
                assert slow not in await owners(client)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_equally_slow_nodes_keep_their_partitions() -> None:
    """Neither their probes nor their late keepalives move any."""

    async def scenario(cluster: Cluster) -> None:
        async with client_of_leader(cluster) as client:
            await publish_until(cluster, client, set(cluster.names))
            for node, other in permutations(cluster.names, 2):
                cluster.slow_disk(node, 0.2)
                cluster.slow_link(node, other, 0.1)
            for number in range(15):
                await client.publish("orders.placed", b"", key=str(number))
                assert await owners(client) == set(cluster.names)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.parametrize("seed", range(3))
def test_a_probe_during_an_election_makes_no_node_slow(seed: int) -> None:
    """The node that has long had no leader refuses its write, while its peer's write waits."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, "a")
        cluster.crash("b", "c")
        await cluster.sleep(30)
        cluster.restart("b")
        await cluster.eventually(lambda: node.hooks.is_connected("b"))
        node.client.observe_write(1)  # starts a probe
        await cluster.wait_leader()
        await cluster.sleep(3)
        assert node.hooks.slow_nodes() == set()

    SimulatedCluster(seed).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.parametrize("seed", range(3))
def test_a_leader_that_hangs_during_a_probe_makes_no_node_slow(seed: int) -> None:
    """Both peers have timed their writes, but the write of the probing node is on its way."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(1)
        node, leader = node_of(cluster, a_follower(cluster)), cluster.leader
        cluster.slow_link(node.name, leader, 0.03)
        cluster.slow_link(leader, node.name, 0.03)
        node.client.observe_write(1)  # starts a probe
        await cluster.sleep(0.05)
        cluster.freeze(leader, 2)
        await cluster.sleep(5)
        assert node.name not in node.hooks.slow_nodes()

    SimulatedCluster(seed).run(scenario, hooks=[sys.modules[__name__]])


def test_a_probe_without_a_quorum_does_not_delay_the_next_one() -> None:
    """With nothing to compare, the node stops retrying its write."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, "a")
        cluster.crash("b", "c")
        await cluster.sleep(30)
        node.client.observe_write(1)  # starts a probe
        await cluster.sleep(9)
        slow_link(cluster, "a")
        cluster.restart("b", "c")
        await cluster.sleep(4)
        node.client.observe_write(1)
        await cluster.eventually(lambda: node.hooks.slow_nodes() == {"a"}, within_s=5)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_a_follower_whose_writes_keep_failing_is_slow() -> None:
    """It cannot reach the leader, but its peer can."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, a_follower(cluster))
        cluster.partition(node.name, cluster.leader)
        await cluster.sleep(3)
        node.client.observe_write(1)  # starts a probe
        await cluster.eventually(lambda: node.hooks.slow_nodes() == {node.name})

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@simulated(nodes=3)
async def test_a_worker_is_sent_away_once_and_then_works_only_if_it_is_alone(teams: Teams) -> None:
    """A worker that comes back may have no other endpoint."""
    token, slow = await teams.token("shop", *SHOP), a_follower(teams.cluster)
    first = await teams.start(token, PACK, node=slow)
    slow_link(teams.cluster, slow)
    await teams.eventually(lambda: first.has_ended)
    assert isinstance(first.error, Overloaded)
    returned = await teams.start(token, PACK, node=slow)
    other = await teams.start(token, PACK, node=teams.cluster.leader)
    await teams.eventually(lambda: returned.standby.get("shop.pack"))
    await teams.drain(other)
    revision = await teams.order()
    await teams.eventually(lambda: returned.revisions == [revision])


@simulated(nodes=3)
async def test_a_worker_whose_checkpoint_has_no_response_leaves_when_it_ends(teams: Teams) -> None:
    """Its partitions do not also wait for its session to expire."""
    token, slow = await teams.token("shop", *SHOP), a_follower(teams.cluster)
    worker = await teams.start(token, PACK, node=slow)
    node = node_of(teams.cluster, slow)
    start = node.client.start

    def lose_responses(operation: bytes, done: Callable[[object], None]) -> None:
        start(operation, (lambda result: None) if b"group.checkpoint" in operation else done)

    node.client.start = lose_responses
    for caller in node.server.connections:
        caller.slow_notice_at = inf  # as with one endpoint, so that the worker must drain
    revision = await teams.order()
    await teams.eventually(lambda: worker.revisions == [revision])
    slow_link(teams.cluster, slow)
    leader = node_of(teams.cluster, teams.cluster.leader)
    assert group_reads.members_of(leader.hooks.connection, "hook.shop.pack")
    await teams.eventually(lambda: worker.has_ended)
    assert not group_reads.members_of(leader.hooks.connection, "hook.shop.pack")
