"""A leader hands over if, and only if, a majority is much faster."""

import itertools
from functools import partial
from random import Random

import pytest
import trio

from cluster.features.handlers.delays import Delays
from cluster.features.handlers.slow_nodes import HANDOVER_MEASUREMENTS, SlowNodes
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, node_of, slow_down, write_for
from tests.simulation.mutants.mutant import edit

pytestmark = pytest.mark.slow
FULL = pytest.mark.full


async def degrade(cluster: Cluster, fault: str, names: list[str]) -> None:
    if fault == "growing fsync":
        await slow_down(cluster, names, 5)
    for name in names:
        if fault == "disk":
            cluster.slow_disk(name, 0.7)
        elif fault == "cpu":
            node_of(cluster, name).on_applied.append(partial(starve, cluster, name, Random(name)))
    if fault == "links":
        for step in range(1, 8):
            for name in names:
                for other in cluster.names:
                    cluster.slow_link(name, other, step / 20)
                    cluster.slow_link(other, name, step / 20)
            await cluster.sleep(0.5)


def starve(cluster: Cluster, name: str, random: Random) -> None:
    cluster._machine(name).charge_time(random.uniform(0.3, 0.45))


def handovers(cluster: Cluster) -> int:
    logs = (cluster._machine(name).log.getvalue() for name in cluster.names)
    return sum(log.count("this leader is much slower") for log in logs)


async def replace_leader(fault: str, has_old_peers: bool, cluster: Cluster) -> None:
    leader = cluster.leader
    await slow_down(cluster, [leader], 0.1)  # in a thread, so that it causes no election
    if has_old_peers:
        for name in cluster.names:
            del node_of(cluster, name).peering.handlers["delay"]
    await degrade(cluster, fault, [leader])
    # The stalls of "cpu" are just below the limit, so only some writes in a row exceed it.
    last_put_s = await write_for(cluster, 30 if fault == "cpu" else 8, via=leader)
    assert cluster.leader != leader, "the slow node still leads"
    assert last_put_s < 0.5


@pytest.mark.parametrize(
    ("fault", "nodes", "has_old_peers"),
    [
        ("growing fsync", 3, False),
        ("links", 3, False),
        pytest.param("disk", 3, True, marks=FULL),
        pytest.param("cpu", 3, False, marks=FULL),
        pytest.param("growing fsync", 5, False, marks=FULL),
    ],
)
def test_a_slow_leader_hands_over(fault: str, nodes: int, has_old_peers: bool) -> None:
    """Its client follows. The cluster has no hooks, so the node writes nothing itself."""
    SimulatedCluster(0).run(partial(replace_leader, fault, has_old_peers), nodes=nodes)


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_slow_leader_asks_about_a_voter_that_it_cannot_reach(is_alive: bool) -> None:
    """It hands over only if the other two are a majority without it."""

    async def scenario(cluster: Cluster) -> None:
        leader, hidden = cluster.leader, a_follower(cluster)
        if is_alive:
            cluster.cut(leader, hidden)
        else:
            cluster.crash(hidden)
        await slow_down(cluster, [leader], 1)
        await write_for(cluster, 7, via=leader)
        assert handovers(cluster) == is_alive

    SimulatedCluster(0).run(scenario)


@pytest.mark.parametrize(
    ("fsync_s", "count", "expected"),
    [(0.3, 1, 1), pytest.param(0.2, 1, 0, marks=FULL), pytest.param(0.3, 2, 0, marks=FULL)],
)
def test_the_floor_counts_two_commits(fsync_s: float, count: int, expected: int) -> None:
    """With two clients, each write waits for the other's fsync and then for its own."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.leader
        await slow_down(cluster, [leader, a_follower(cluster)][:count], fsync_s)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(write_for, cluster, 7, leader)
                await cluster.sleep(0.1)
        assert handovers(cluster) == expected

    SimulatedCluster(0).run(scenario)


@pytest.mark.parametrize("position", [pytest.param(0, marks=FULL), 1])
def test_the_successor_is_still_connected(position: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Either follower may be lost between the last measurement and the handover."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.leader
        followers = [name for name in cluster.names if name != leader]
        lost = followers.pop(position)
        measure = Delays.measure
        numbers = itertools.count(1)

        async def measure_and_crash(delays: Delays) -> tuple[float, dict[str, float]]:
            own_s, peers_s = await measure(delays)
            if next(numbers) == HANDOVER_MEASUREMENTS:
                cluster.crash(lost)
            return own_s, peers_s

        monkeypatch.setattr(Delays, "measure", measure_and_crash)
        await slow_down(cluster, [leader], 1)
        await write_for(cluster, 7, via=leader)
        assert [cluster.leader] == followers

    SimulatedCluster(0).run(scenario)


def test_a_leader_hands_over_while_its_disk_still_slows_down() -> None:
    """Its finished commits were quicker than the running one, and must not delay the verdict."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.leader
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_for, cluster, 6, leader)
            for fsync_s in (0.11, 0.22, 0.48, 1.05, 2.3, 5, 5):
                cluster.slow_disk(leader, fsync_s)
                await cluster.sleep(1)
            await cluster.sleep(0.5)
            assert handovers(cluster) == 1
            cluster.heal()

    SimulatedCluster(0).run(scenario)


@FULL
@pytest.mark.parametrize("fault", ["disk", "links"])
def test_a_slow_leader_that_stays_is_caught(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """No election replaces it in these scenarios."""
    edit("a_slow_leader_stays", SlowNodes._watch_leadership, "core.is_leader", "False")(monkeypatch)
    with pytest.raises(AssertionError, match="still leads"):
        SimulatedCluster(0).run(partial(replace_leader, fault, False))


@pytest.mark.parametrize(
    ("fault", "count"),
    [
        pytest.param("disk", 2, marks=FULL),
        ("cpu", 3),
        pytest.param("disk", 3, marks=FULL),
        pytest.param("growing fsync", 3, marks=FULL),
        pytest.param("links", 3, marks=FULL),
    ],
)
def test_a_leader_stays_without_a_faster_majority(fault: str, count: int) -> None:
    """Neither the start nor the end of the slowness moves it."""

    async def scenario(cluster: Cluster) -> None:
        names = sorted(cluster.names, key=lambda name: name != cluster.leader)[:count]
        await slow_down(cluster, names, 0.1)
        await degrade(cluster, fault, names)
        await write_for(cluster, 15)
        cluster.heal()
        await write_for(cluster, 4)
        assert handovers(cluster) == 0

    SimulatedCluster(0).run(scenario)


@pytest.mark.parametrize("count", [1, 3])
@FULL
def test_an_idle_cluster_with_slow_nodes_writes_nothing(count: int) -> None:
    """Probes cause no further probes."""

    async def scenario(cluster: Cluster) -> None:
        await slow_down(cluster, cluster.names[:count], 1)
        await write_for(cluster, 4)
        await cluster.sleep(25)
        index = node_of(cluster, "a").raft_log.last.index
        await cluster.sleep(15)
        assert node_of(cluster, "a").raft_log.last.index == index

    SimulatedCluster(0).run(scenario)
