"""`cluster node recover` after the loss of a majority, by the steps of
docs/runbooks/quorum-lost.md."""

import shutil
from pathlib import Path

import pytest

from tests.harness.membership import add_learner, promote, roles
from tests.harness.processes import RealCluster


@pytest.mark.slow
async def test_one_node_of_three_begins_a_new_cluster(tmp_path: Path) -> None:
    """The survivor keeps all data and is the only member.

    The other nodes' old directories are rejected, and they rejoin as new members.
    """
    cluster = RealCluster(tmp_path)
    a, b = cluster.nodes["a"], cluster.nodes["b"]
    async with cluster:
        async with cluster.client() as client:
            await client.put("needle", b"1")
            await cluster.until_converged()
        await cluster.kill("b", "c")
        command = ("node", "recover", "--config", str(a.file), "--yes")
        refused = await cluster.cli(*command)
        assert "in use by another process" in refused.stderr
        await cluster.stop("a")
        done = await cluster.cli(*command)
        assert done.returncode == 0, done.stderr
        await cluster.start("a")
        async with cluster.client("a") as client:
            entry = await client.get("needle")
            assert entry is not None
            assert await roles(client) == {"a": "voter"}

            await b.start()
            await cluster.until_logged("b", "wrong_cluster")
            assert await roles(client) == {"a": "voter"}
            await cluster.stop("b")
            shutil.move(b.data_dir, tmp_path / "old-b")
            b.join = (a.ports.peer,)
            await b.start()
            await add_learner(cluster, client, "b")
            await promote(client, "b")
            await cluster.until_converged("a", "b")
            await cluster.until_rows_agree("a", "b")
