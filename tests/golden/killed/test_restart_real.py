"""Today's nodes start on the data that three nodes of each format left when they were killed."""

from pathlib import Path

import pytest

from cluster.core.raft.entry_format import VERSION
from tests.golden.killed.archive import ARCHIVES, BACKUPS_SINCE, SETTINGS, Record, unpack
from tests.golden.killed.checks import check_everything
from tests.harness.processes import RealCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", sorted(ARCHIVES))
async def test_a_killed_cluster_has_all_that_it_acknowledged(version: int, tmp_path: Path) -> None:
    """The nodes find each other at new ports, and move to today's format before they serve."""
    record = unpack(version, tmp_path)
    async with RealCluster(tmp_path, settings=SETTINGS) as cluster:
        for name in cluster.nodes:
            async with cluster.client(name) as client:
                assert (await client.status())["entry_version"] == VERSION
        leader = await cluster.leader()
        async with cluster.client(leader) as client:
            await check_everything(client, record, str(cluster.endpoint(leader)))
        await cluster.until_converged()
        await cluster.until_rows_agree()


@pytest.mark.parametrize("version", [each for each in sorted(ARCHIVES) if each >= BACKUPS_SINCE])
async def test_a_backup_has_all_that_was_acknowledged(version: int, tmp_path: Path) -> None:
    """The restored node also finishes the work that was in flight."""
    unpack(version, tmp_path / "archive")
    record = Record.read(tmp_path / "archive/backup.record")
    cluster = RealCluster(tmp_path, "a", settings=SETTINGS)
    node = cluster.nodes["a"]
    node.file.write_text(node.config_text())
    backup = str(tmp_path / "archive/backup")
    done = await cluster.cli("backup", "restore", backup, "--config", str(node.file))
    assert done.returncode == 0, done.stderr
    async with cluster, cluster.client() as client:
        await check_everything(client, record, str(cluster.endpoint("a")))
