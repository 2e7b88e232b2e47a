"""The store of workflow steps, on the nodes and in users' tests."""

from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli_node import running_node
from tests.hooks.execution.transactions import shop
from tremula import open_client
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 6))]
WORKFLOWS: list[Any] = [shop.blocking, shop.mixed] * 4
EACH_ONCE = list(range(1, 13))


@pytest.mark.parametrize("seed", SEEDS)
def test_steps_are_serializable_under_faults(seed: int) -> None:
    """Each step gets a number of its own, although sync ones have no thread here."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.chaos(seconds=2), cluster.client() as client:
            for number, function in enumerate(WORKFLOWS):
                await client.start_workflow(function, id=str(number), timeout="2m")
        async with cluster.client() as client:
            taken = []
            for number, function in enumerate(WORKFLOWS):
                run = await client.find_run(function, str(number))
                taken += await run.wait(timeout="10m")
        assert sorted(taken) == EACH_ONCE

    SimulatedCluster(seed).run(scenario, hooks=[shop])


def test_steps_are_serializable_in_the_handler_host(tmp_path: Path) -> None:
    """Each step gets a number of its own."""
    (tmp_path / "shop.py").write_text(Path(shop.__file__).read_text())
    with (
        running_node(tmp_path, '[hooks]\nmodules = ["shop"]\n') as address,
        open_client(address) as client,
    ):
        runs = [client.start_workflow(function) for function in WORKFLOWS]
        assert sorted(item for run in runs for item in run.wait(timeout="60s")) == EACH_ONCE
