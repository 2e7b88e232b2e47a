"""Real nodes whose fsync is delayed."""

from pathlib import Path

import pytest
import trio

from tests.harness.faults.slow_disk import SlowDisk
from tests.harness.processes import RealCluster
from tests.harness.waiting import until


@pytest.mark.slow
async def test_a_node_with_a_slow_disk_responds_and_reports_it(tmp_path: Path) -> None:
    """Reads finish while a write waits for its fsync. The writes survive kill -9."""
    disk, cluster = SlowDisk(tmp_path), RealCluster(tmp_path, ["a"])
    cluster.nodes["a"].wrapper = disk.wrapper
    async with cluster, cluster.client() as client:
        disk.set_delay(0.2)
        for number in range(6):
            await client.put(f"k{number}", b"v")
        findings = await client.request("doctor.node")
        assert "the disk is slow" in str(findings)

        disk.set_delay(3)  # longer than a stall of this process
        old_reads = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.put, "last", b"v")
            while await client.get("last") is None:
                old_reads += 1
        assert old_reads > 4  # an inline fsync would allow one or two

        disk.set_delay(0)
        await cluster.kill("a")
        await cluster.start("a")
        assert await client.get("last", timeout="60s") is not None


@pytest.mark.slow
async def test_a_leader_whose_checkpoint_hangs_is_replaced(tmp_path: Path) -> None:
    """Its disk is slow, so the checkpoint runs in a thread. Its Raft log still works."""
    cluster = RealCluster(tmp_path)
    disks = {name: SlowDisk(tmp_path) for name in cluster.nodes}
    for name, disk in disks.items():
        cluster.nodes[name].wrapper = disk.wrapper
    async with cluster:
        leader = await cluster.leader()
        async with cluster.client(*(cluster.nodes.keys() - {leader})) as client:

            async def has_new_leader() -> bool:
                await client.put("k", b"v")
                return (await client.status())["leader"] not in (leader, None)

            disks[leader].set_delay(0.01)
            for _ in range(20):
                await client.put("k", b"v")
            disks[leader].set_delay(0.01, file_name="state.db", file_s=4)
            await until(has_new_leader)
