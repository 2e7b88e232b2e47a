"""The system events that a cluster of real processes writes to its own log."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cluster import __version__
from tests.harness.leaders import stable_leader
from tests.harness.processes import NAMES, RealCluster
from tests.harness.waiting import until
from tremula.events.catalogue import CATALOGUE
from tremula.events.event import Event
from tremula.events.publisher import payload

SMALL_LOG = "[raft]\nlog_entries_max = 1000\n"
WRITES = 1_200  # sequential, so that each is its own entry
PAGE = 1_000


async def log_of(cluster: RealCluster, *via: str) -> list[Event]:
    """Return all events in the log."""
    events: list[Event] = []
    async with cluster.client(*via) as client:
        revision = 1
        while True:
            page, revision, newest = await client.read_events(revision, limit=PAGE)
            events += page
            if revision > newest:
                return events


async def system_events(
    cluster: RealCluster,
    name: str,
    wanted: Callable[[list[dict[str, Any]]], bool],
    *via: str,
) -> list[dict[str, Any]]:
    """Wait until the payloads of one system event satisfy `wanted`, and return them."""

    async def ask() -> list[dict[str, Any]] | None:
        topic = f"hooks.system.{name}"
        found = [payload(event) for event in await log_of(cluster, *via) if event.topic == topic]
        return found if wanted(found) else None

    return await until(ask, f"{name} is in the log")


async def written_until_snapshots(
    cluster: RealCluster, via: str, nodes: set[str]
) -> list[dict[str, Any]]:
    """Write until each node has taken a snapshot, and return the payloads of those events."""
    async with cluster.client(via) as client:
        for number in range(WRITES):
            await client.put(f"k{number}", b"v")
    return await system_events(
        cluster,
        "snapshot_created",
        lambda found: {details["node"] for details in found} == nodes,
        via,
    )


@pytest.mark.slow
@pytest.mark.costly
async def test_a_cluster_reports_its_lifecycle_events(tmp_path: Path) -> None:
    """Starts, a crash, a recovery, snapshots and a stop are each reported once and correctly."""
    async with stable_leader(RealCluster(tmp_path, settings=SMALL_LOG)) as cluster:
        started = await system_events(
            cluster, "node_started", lambda found: len(found) == len(NAMES)
        )
        assert sorted(details["node"] for details in started) == list(NAMES)
        assert {details["version"] for details in started} == {__version__}
        assert len({details["uid"] for details in started}) == len(NAMES)

        leader = await cluster.leader()
        victim, other = (name for name in NAMES if name != leader)
        await cluster.kill(victim)
        (lost,) = await system_events(
            cluster, "health_changed", lambda found: len(found) == 1, leader
        )
        assert (lost["node"], lost["current"]) == (victim, "unreachable")
        async with cluster.client(leader) as client:
            await client.request("lock.acquire", ["lock/1", b"", 3_600_000])
            token, _ = await client.request("lock.acquire", ["lock/2", b"", 3_600_000])
        snapshots = await written_until_snapshots(cluster, leader, {leader, other})
        assert all(details["index"] > 0 and details["size_bytes"] > 0 for details in snapshots)

        await cluster.start(victim)
        (installed,) = await system_events(cluster, "snapshot_installed", bool, leader)
        assert (installed["node"], installed["from"]) == (victim, leader)
        assert installed["index"] >= snapshots[0]["index"]
        async with cluster.client(victim) as client:  # the snapshot has the leases and the queue
            assert (await client.leases.info(1))["keys"] == ["lock/1"]
            assert await client.request("lock.release", ["lock/1", True]) == [True, True]
            assert await client.request("lock.wait", ["lock/2", token, "waiting"]) == "held"
        _, back = await system_events(
            cluster, "health_changed", lambda found: len(found) == 2, leader
        )
        assert (back["node"], back["current"]) == (victim, "healthy")
        await system_events(
            cluster, "node_started", lambda found: len(found) == len(NAMES) + 1, leader
        )

        assert await cluster.stop(other) == 0
        (stopped,) = await system_events(cluster, "node_stopped", bool, leader)
        assert stopped == {"node": other, "reason": "asked to stop"}
        await cluster.start(other)

        state = await cluster.until_converged()
        logs = [await log_of(cluster, name) for name in NAMES]
        # The restarted node may still report its start, and the leader its health.
        logs = [[event for event in log if event.revision <= state["revision"]] for log in logs]
        assert logs[0] == logs[1] == logs[2]
        assert len(logs[0]) == state["revision"]
        assert {event.topic for event in logs[0]} <= {*CATALOGUE}
        terms = [event.data[2] for event in logs[0] if event.topic.endswith("leader_elected")]
        assert terms == sorted(set(terms))
