"""Back up and restore a real node with the command line."""

import shutil
from pathlib import Path

from tests.harness.processes import RealCluster


async def back_up(cluster: RealCluster, file: Path) -> None:
    done = await cluster.cli("backup", "create", str(file), via="a")
    assert done.returncode == 0, done.stderr


async def restore(cluster: RealCluster, file: Path, *options: str) -> None:
    """Lose node a, and restore it."""
    node = cluster.nodes["a"]
    await cluster.kill("a")
    shutil.rmtree(node.data_dir)
    done = await cluster.cli("backup", "restore", str(file), "--config", str(node.file), *options)
    assert done.returncode == 0, done.stderr
    await cluster.start("a")
