"""A paused node resumes after the cluster has continued without it."""

from pathlib import Path

import pytest
import trio
import trio.testing

from tests.harness.leaders import status_of
from tests.harness.load import open_load
from tests.harness.processes import RealCluster
from tremula.client import TrioClient
from tremula.errors import TremulaError

READS = 50


@pytest.mark.slow
async def test_paused_leader_serves_no_stale_read_when_it_wakes(tmp_path: Path) -> None:
    """Linearizable reads that queued up at a paused leader see its successor's write."""
    async with RealCluster(tmp_path) as cluster:
        old = await cluster.leader()
        async with cluster.client(old) as at_old, cluster.client() as client:
            await client.put("x", b"old")
            assert await _read(at_old) == b"old"
            cluster.pause(old)
            new = await cluster.leader(other_than=old)
            async with cluster.client(new) as at_new:
                await at_new.put("x", b"new")
            values: list[bytes | None] = []
            async with trio.open_nursery() as nursery:
                for _ in range(READS):
                    nursery.start_soon(_collect, at_old, values)
                # Wait until all requests are sent and queued in the paused node's socket.
                await trio.testing.wait_all_tasks_blocked(0.05)
                cluster.resume(old)
            assert values.count(b"new") == READS, values
            await cluster.until_converged()


@pytest.mark.slow
async def test_a_renewal_that_waited_at_a_paused_node_is_not_applied(tmp_path: Path) -> None:
    """Its client is gone when the node resumes, so the lease must keep its deadline."""
    async with RealCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        async with cluster.client(leader) as client:
            lease = await client.leases.grant("1h")
            async with cluster.client(follower) as dying:
                await dying.leases.info(lease)
                cluster.pause(follower)
                with pytest.raises(TremulaError):
                    await dying.leases.renew(lease, timeout="1500ms")
            before = (await client.leases.info(lease))["remaining_ms"]
            cluster.resume(follower)
            async with cluster.client(follower) as later:
                await later.put("after/the/renewal", b"")
            assert (await client.leases.info(lease))["remaining_ms"] <= before


@pytest.mark.slow
async def test_paused_leader_comes_back_without_an_election(tmp_path: Path) -> None:
    """A paused leader is replaced under load. It resumes as a follower, in the same term."""
    async with RealCluster(tmp_path) as cluster, cluster.client() as client:
        async with open_load(client) as load:
            old = await cluster.leader()
            cluster.pause(old)
            new = await cluster.leader(other_than=old)
            await load.wait_for_writes(200)
            during = await status_of(cluster, new)
            cluster.resume(old)
            await cluster.ready(old)
            await load.wait_for_writes(200)
        await load.verify()
        after = await cluster.until_converged()
        assert (after["leader"], after["term"]) == (new, during["term"])


async def _collect(client: TrioClient, values: list[bytes | None]) -> None:
    values.append(await _read(client))


async def _read(client: TrioClient) -> bytes | None:
    """Return the value of x, or None if the request fails, which is not a stale read."""
    try:
        entry = await client.get("x")
    except TremulaError:
        return None
    return entry.value if entry else b"missing"
