"""A node whose clock is an hour off, as a follower and as the leader."""

import time
from pathlib import Path

import pytest

from tests.harness.leaders import make_leader
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient

HOUR_S = 3600.0
TTL_MS = 2_000
FAR_S = 60.0


@pytest.mark.slow
@pytest.mark.parametrize("off_s", [HOUR_S, -HOUR_S])
async def test_a_clock_that_is_an_hour_off_does_not_affect_expiry(
    tmp_path: Path, off_s: float
) -> None:
    """Keys expire on time, no session is lost, and timestamps in the log never decrease."""
    cluster = RealCluster(tmp_path)
    cluster.nodes["b"].program = ("tests.harness.faults.wrong_clock", str(off_s))
    async with cluster, cluster.client("a", "c") as client:
        await make_leader(cluster, "a")
        await client.put("long", b"", ttl=f"{10 * 60_000}ms")
        await expires(client, "under a right clock")
        await make_leader(cluster, "b")
        await expires(client, "under a wrong clock")
        await client.put("half an hour", b"", ttl=f"{30 * 60_000}ms")
        await make_leader(cluster, "a")
        await expires(client, "under a right clock again")
        assert await client.get("long") is not None
        assert await client.get("half an hour") is not None
        events, _, _ = await client.read_events(1)
        assert len(events) > 10
        times = [event.wall_ms for event in events]
        assert times == sorted(times)
        assert abs(times[-1] / 1000 - time.time()) < FAR_S
        await cluster.until_converged()


async def expires(client: TrioClient, key: str) -> None:
    """Put a key with a TTL, wait until it expires, and check that it did not expire early."""
    before = time.monotonic()
    await client.put(key, b"", ttl=f"{TTL_MS}ms")

    async def gone() -> bool:
        return await client.get(key) is None

    await until(gone, f"{key} has expired")
    assert time.monotonic() - before >= TTL_MS / 1000
