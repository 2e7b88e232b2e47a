"""A resync without `on_reset` is reported if the hook builds on its earlier results."""

import pytest

from cluster.features.support.diagnosis import state_findings
from simulation.testing import Cluster, SimulatedCluster
from tremula import AsyncHookContext, Change, hook
from tremula.testing import FakeCluster


@hook(keys="a/", partitions=1)
async def difference(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.increment("difference", (change.new or 0) - (change.old or 0))


@hook(keys="a/", partitions=1)
async def counter(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.increment("counter", change.new or 0)


@hook(keys="a/", partitions=1)
async def adder(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.put("adder", (await context.store.get("adder", int) or 0) + (change.new or 0))


@hook(keys="a/", partitions=1)
async def mirror(context: AsyncHookContext, change: Change[int]) -> None:
    context.store.put("mirror", change.new)


@hook(keys="a/", partitions=1)
async def ledger(context: AsyncHookContext, change: Change[int]) -> None:
    counted = await context.store.get(f"counted/{change.key}", int) or 0
    context.store.put(f"counted/{change.key}", change.new)
    context.store.increment("ledger", (change.new or 0) - counted)


HOOKS = [difference, counter, adder, mirror, ledger]
TOTALS = {"difference": 15, "counter": 15, "adder": 15, "mirror": 5, "ledger": 5}
WRONG = ["adder", "counter", "difference"]


@pytest.mark.slow
def test_only_wrong_totals_get_a_warning() -> None:
    """It does not fail `doctor`, and lasts until it is dismissed."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("a/1", 5)
            await cluster.settle()
            for _ in range(2):
                for name in TOTALS:
                    await client.hooks.resync(name)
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
        client.hooks.resync(name)
        fake_cluster.run_hooks(*HOOKS)
    assert {name: client.get(name, int) for name in TOTALS} == TOTALS
    assert [name for name in sorted(TOTALS) if client.hooks.dismiss(name)] == WRONG
