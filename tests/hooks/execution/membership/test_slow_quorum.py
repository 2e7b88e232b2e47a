"""Hooks continue while every commit needs an fsync of 5 s."""

import sys

import pytest
import trio

from cluster.core.node.hooks.port import HookPort
from simulation.testing import Cluster, SimulatedCluster
from tests.harness.entries import Driver
from tests.hooks.execution.membership.slow_disks import a_follower, node_of, slow_down, write_for
from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tests.simulation.mutants.mutant import edit
from tremula import HookContext, effects, hook
from tremula.runtime.calls.outcomes import Outcome, Succeeded

pytestmark = pytest.mark.slow


@hook("orders.placed", timeout="30s", loop="trio")
async def ship(context: HookContext) -> None:
    await trio.sleep(12)  # longer than the usual lease
    await context.store.put("shipped", b"")


async def ship_slowly(cluster: Cluster) -> None:
    async with cluster.client() as client:
        await slow_down(cluster, cluster.names, 5)
        await client.publish("orders.placed", b"", timeout="1m")
        node = node_of(cluster, "a")
        assert "limits.hooks.member_ttl" in str(list(node.hooks.findings()))
        await cluster.eventually(lambda: node.machine.get("shipped"), within_s=60)
        cluster.heal()


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.full)])
def test_hooks_continue(nodes: int) -> None:
    """`doctor` names the setting for still slower disks."""
    SimulatedCluster(0).run(ship_slowly, hooks=[sys.modules[__name__]], nodes=nodes)


def test_a_lease_that_stays_short_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends before the next keepalive has its response."""
    edit("leases_stay_short", HookPort.needs_long_leases, "return", "return 0 and")(monkeypatch)
    with pytest.raises(AssertionError, match="60"):
        SimulatedCluster(0).run(ship_slowly, hooks=[sys.modules[__name__]], nodes=1)


@pytest.mark.full
@pytest.mark.parametrize("is_sudden", [True, False])
def test_hooks_continue_after_an_election(is_sudden: bool) -> None:
    """Either all disks stall at once, or the leader dies and the quorum needs a slow follower."""

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.leader
        follower = next(name for name in cluster.names if name != leader)
        for name in cluster.names if is_sudden else [follower]:
            cluster.slow_disk(name, 5)
        if not is_sudden:
            cluster.crash(leader)
        async with cluster.client() as client:
            await client.publish("orders.placed", b"", timeout="2m")
        node = node_of(cluster, follower)
        await cluster.eventually(lambda: node.machine.get("shipped"), within_s=90)
        cluster.heal()

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_a_leader_that_alone_is_slow_keeps_its_short_session() -> None:
    """Its disk may be about to fail, and its keys would then wait four times as long."""

    async def scenario(cluster: Cluster) -> None:
        leader = node_of(cluster, cluster.leader)
        assert leader.core is not None
        leader.core.transfer_leadership = lambda *arguments: None  # as between two handovers
        for fsync_s in (0.11, 0.35, 2.1):
            cluster.slow_disk(leader.name, fsync_s)
            await write_for(cluster, 1)
        assert leader.commit_fsync_s() >= 2
        await cluster.sleep(0.2)
        assert not leader.hooks.needs_long_leases()
        cluster.crash(a_follower(cluster))
        await cluster.eventually(leader.hooks.needs_long_leases)
        cluster.heal()

    SimulatedCluster(0).run(scenario)


@simulated()
async def test_the_hooks_of_a_worker_continue(teams: Teams) -> None:
    """Each event's effects commit, and the next event of its key follows."""

    async def count(*attempt: object) -> Outcome:
        return Succeeded((effects.put(f"shop/{len(worker.revisions)}", b""),))

    token, node = await teams.token("shop", *SHOP), node_of(teams.cluster, "a")
    worker = await teams.start(token, PACK, handle=count)
    for fsync_s in (0.2, 1, 2.1, 5):
        teams.cluster.slow_disk("a", fsync_s)
        await teams.cluster.sleep(8)
    for _ in range(2):
        await teams.admin.publish("shop.orders", b"{}", key="k", timeout="1m")
    await teams.eventually(lambda: node.machine.get("shop/2"), within_s=60)
    assert not worker.has_ended
    teams.cluster.heal()


def test_no_renewal_takes_an_extension_back() -> None:
    """The member relies on it, whichever of its requests is applied last."""
    driver = Driver()
    for group in "gh":
        driver.do("group.define", group, "t.>", 1, "earliest", 0)
    driver.do("group.join", "g", "m", 10_000)
    deadline_ms = driver.do("group.extend", "m")
    assert deadline_ms == driver.elapsed_ms + 40_000
    driver.do("group.renew", ["m"])
    assert driver.do("group.join", "h", "m", 10_000) == deadline_ms
    assert driver.do("group.keepalive", "m") == deadline_ms
    driver.elapsed_ms = deadline_ms
    assert driver.do("group.extend", "m").code == "unknown_member"
