"""Totals are exact on several nodes, while those crash."""

import json

import pytest

from tests.hooks.execution.transactions import bank
from tremula import publish
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow
SEEDS = [13, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(13))]
KEYS = 5


@pytest.mark.parametrize("seed", SEEDS)
def test_totals_are_exact_under_faults(seed: int) -> None:
    """Each form of a total counts each event once, and in order."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.chaos(seconds=3), cluster.client() as client:
            for turn in range(6):
                numbers = range(10 * turn, 10 * turn + 10)
                events = [publish("append", n, key=str(n % KEYS)) for n in numbers]
                events += [publish("count", "", key=str(n)) for n in range(KEYS)]
                await client.batch(events, timeout="2m")
                await cluster.sleep(0.5)
        await cluster.settle()
        async with cluster.client() as client:
            values = {each.key: json.loads(each.value) async for each in client.every_key("")}
        assert values == {
            "all": 6 * KEYS,
            "shared": 60,
            **{f"totals/{key}": 6 for key in range(KEYS)},
            **{f"lists/{key}": list(range(key, 60, KEYS)) for key in range(KEYS)},
        }

    SimulatedCluster(seed).run(scenario, hooks=[bank])


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_a_slow_transaction_is_not_starved(seed: int) -> None:
    """It commits while another handler keeps changing its key on all nodes."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await cluster.settle()
            await client.publish("slow", "")
            for sent in range(1, 100):
                await client.publish("append", sent, key=str(sent))
                await cluster.sleep(0.05)
                if (entry := await client.get("shared")) and int(entry.value) >= 1_000_000:
                    break
            else:
                raise AssertionError("the slow transaction has not committed")
            await cluster.settle()
            assert int((await client.get("shared")).value) == 1_000_000 + sent

    SimulatedCluster(seed).run(scenario, hooks=[bank])
