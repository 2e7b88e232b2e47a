"""Tests for `cluster defrag` on real processes."""

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from cluster.core.node.node import Node
from cluster.core.storage.disk_space import Disk
from cluster.core.storage.scan import scan_stopped
from tests.harness.cli_node import run, running_node
from tests.harness.free_pages import MIB, SECRET, fill_and_free
from tests.harness.load import open_load
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.errors import TremulaError


@pytest.mark.slow
async def test_all_nodes_shrink_under_load_without_an_election(tmp_path: Path) -> None:
    """One endpoint is enough, and deleted bytes leave the files."""
    slow_elections = '[raft]\nelection_timeout_min = "2s"\nelection_timeout_max = "4s"\n'
    async with (
        RealCluster(tmp_path, settings=slow_elections) as cluster,
        cluster.client() as client,
    ):
        start = await fill_and_free(client, freed_mib=8, kept_mib=1)
        term = (await cluster.until_converged())["term"]
        async with open_load(client, writers=2) as load:
            done = await cluster.cli("defrag", "--json", via=["a"])
            await load.wait_for_writes(10)
        assert done.returncode == 0, done.stderr
        assert [each["node"] for each in json.loads(done.stdout)["nodes"]] == ["a", "b", "c"]
        for node in cluster.nodes.values():
            content = (node.data_dir / "state.db").read_bytes()
            assert len(content) < 5 * MIB
            assert SECRET not in content
        assert (await cluster.until_converged())["term"] == term
        await load.verify(start)
        assert (await cluster.cli("doctor", "--deep")).returncode == 0


@pytest.mark.slow
async def test_a_node_that_is_killed_meanwhile_loses_nothing(tmp_path: Path) -> None:
    """It is killed while it copies each of the two files."""
    async with RealCluster(tmp_path, ["a"]) as cluster, cluster.client() as client:
        start = await fill_and_free(client, freed_mib=2, kept_mib=8)
        directory = cluster.nodes["a"].data_dir

        async def repeat() -> None:
            while True:
                try:
                    await client.request("defrag.start")
                except TremulaError:
                    await trio.lowlevel.checkpoint()

        async with open_load(client, writers=2) as load, trio.open_nursery() as nursery:
            nursery.start_soon(repeat)
            for name in ("state.db.copy-0", "index.db.copy-0"):
                await until((directory / name).exists)
                await cluster.kill("a")
                await cluster.start("a")
                await load.wait_for_writes(10)
            nursery.cancel_scope.cancel()
        await load.verify(start)
        assert await cluster.stop("a") == 0
        assert scan_stopped(directory)[1] == []
        assert list(directory.glob("*.copy-*")) == []


def test_it_fails_without_disk_space_and_changes_nothing(tmp_path: Path) -> None:
    """The error says how much is missing, and a later run succeeds."""
    nodes: list[Any] = []
    with running_node(tmp_path, started=nodes.append) as endpoint:
        node: Node = nodes[0]
        measure = node.disk_space._measure
        node.disk_space._measure = lambda path: Disk(60 * MIB, 1 << 40)
        refused = run("defrag", "-e", endpoint)
        assert refused.code == 1
        assert "solo: the disk needs" in refused.err
        assert list((tmp_path / "data").glob("*.copy-*")) == []
        node.disk_space._measure = measure
        assert run("defrag", "solo", "-e", endpoint).out.startswith("node\tbefore\tafter\nsolo\t")
        assert 'did you mean "solo"' in run("defrag", "sola", "-e", endpoint).err
