"""Damage to a state costs neither the quorum nor the last node that can serve."""

import os
import shutil
from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.storage.scan import scan_stopped
from tests.cluster.core.storage.damage import caught_up, corrupt, malform_event
from tests.harness.processes import RealCluster, RealNode
from tests.harness.waiting import until
from tremula.errors import NodeFault

pytestmark = pytest.mark.slow


def flip_root_page(node: RealNode, table: str) -> None:
    """Flip a bit in the first page of a table, while the node runs."""
    path = node.data_dir / "state.db"
    with state.connected(path, is_secondary=True) as connection:
        query = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
        offset = connection.execute(query, (table,)).get * state.PAGE_BYTES - 100
    with path.open("r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)


async def test_a_moved_directory_is_repaired_and_a_node_without_a_state_votes(
    tmp_path: Path,
) -> None:
    """Both times not even the members can be read."""
    async with RealCluster(tmp_path) as cluster, cluster.client("a") as client:
        node = cluster.nodes["c"]
        await caught_up(cluster, client, "c")
        await cluster.stop("c")
        node.data_dir = shutil.copytree(node.data_dir, tmp_path / "moved")
        corrupt(node.data_dir / "state.db", b"SQLite format 3")
        await cluster.start("c")
        assert "repaired the state" in node.log()

        await cluster.stop("c")
        await client.put("before", b"")
        await cluster.kill("b")
        corrupt(node.data_dir / "state.db", b"SQLite format 3")
        await node.start()
        await client.put("without b", b"", timeout="1m")
        assert (node.data_dir / "damaged").exists()
        await cluster.start("b")
        await until(lambda: cluster.has_rows_of_peers("c"))


async def test_a_node_that_cannot_decode_an_event_is_repaired(tmp_path: Path) -> None:
    """All checksums and trees are valid."""
    async with RealCluster(tmp_path) as cluster, cluster.client("a") as client:
        node = cluster.nodes["c"]
        revision = await client.publish("large", bytes(2 * state.PAGE_BYTES))
        await caught_up(cluster, client, "c")
        await cluster.stop("c")
        with state.connected(node.data_dir / "state.db") as connection:
            problem = malform_event(connection, revision)
        (node.data_dir / "index.db").unlink()  # so that the node reads the event at once
        assert problem in scan_stopped(node.data_dir)[1][0]
        await node.start()
        await until(lambda: "repaired the state" in node.log())
        assert problem in node.log()
        await until(lambda: cluster.has_rows_of_peers("c"))


async def test_reads_do_not_stop_the_only_node(tmp_path: Path) -> None:
    """They fail, and the entries whose transaction SQLite rolled back are not lost."""
    async with RealCluster(tmp_path, "a") as cluster:
        node = cluster.nodes["a"]
        async with cluster.client() as client:
            await client.put("key", b"value")
        await cluster.stop("a")
        await cluster.start("a")
        flip_root_page(node, "kv")
        flip_root_page(node, "idempotency_usage")
        async with cluster.client() as client:
            for _ in range(3):
                revision = await client.publish("topic", b"")
                with pytest.raises(NodeFault):
                    await client.get("key")
                assert (await client.status())["revision"] >= revision
            doctor = await cluster.cli("doctor", "--deep")
            assert "some checks could not run" in doctor.stdout
            assert await client.publish("topic", b"") > revision
        assert await cluster.stop("a") == 0
