"""A resync without `on_reset` leaves a warning, wherever the hook keeps its results."""

import pytest

from cluster.features.support.diagnosis import state_findings
from simulation.testing import Cluster, SimulatedCluster
from tremula import AsyncHookContext, Change, hook
from tremula.testing import FakeCluster


@hook(keys="a/", partitions=1)
async def difference(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.increment("difference", (change.new or 0) - (change.old or 0))


@hook(keys="a/", partitions=1)
async def outside(context: AsyncHookContext, change: Change[int]) -> None:
    await context.client.increment("outside", change.new or 0)


async def clear(context: AsyncHookContext) -> None:
    context.store.put("cleared", 0)


@hook(keys="a/", partitions=1, on_reset=clear)
async def cleared(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.increment("cleared", change.new or 0)


HOOKS = [difference, outside, cleared]
TOTALS = {"difference": 15, "outside": 15, "cleared": 5}
WRONG = ["difference", "outside"]


@pytest.mark.slow
def test_a_resync_without_a_reset_gets_a_warning() -> None:
    """It does not fail `doctor`, and lasts until it is dismissed."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("a/1", 5)
            await cluster.settle()
            assert not list(state_findings(await client.hooks.list()))
            for _ in range(2):
                for name in TOTALS:
                    await client.hooks.resync(name, force=True)
                await cluster.sleep(3)
            assert {name: await client.get(name, int) for name in TOTALS} == TOTALS
            findings = list(state_findings(await client.hooks.list()))
            assert [each.detail.partition(":")[0] for each in findings] == WRONG
            assert {each.level for each in findings} == {"warning"}
            assert [name for name in sorted(TOTALS) if await client.hooks.dismiss(name)] == WRONG
            await client.put("a/1", 6)
            await cluster.settle()
            assert not list(state_findings(await client.hooks.list()))

    SimulatedCluster(1).run(scenario, hooks=HOOKS, nodes=1)


def test_the_fake_cluster_reports_the_same_hooks(fake_cluster: FakeCluster) -> None:
    """Each is resynced twice."""
    client = fake_cluster.client
    client.put("a/1", 5)
    fake_cluster.run_hooks(*HOOKS)
    for name in [*TOTALS] * 2:
        client.hooks.resync(name, force=True)
        fake_cluster.run_hooks(*HOOKS)
    assert {name: client.get(name, int) for name in TOTALS} == TOTALS
    assert [name for name in TOTALS if "resync_warning" in client.hooks.info(name)] == WRONG
    assert [name for name in sorted(TOTALS) if client.hooks.dismiss(name)] == WRONG
