"""Nodes stop and restart without losing or duplicating an acknowledged write."""

from pathlib import Path
from typing import Final

import pytest
import trio

from tests.harness.leaders import stable_leader, status_of
from tests.harness.load import open_load
from tests.harness.processes import RealCluster
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

WRITE_EVERY_S: Final = 0.005
PATIENT_MS: Final = 120_000  # longer than nodes take to start on a busy machine
MANY: Final = 600


async def test_all_nodes_killed_at_once_under_load(tmp_path: Path) -> None:
    """kill -9 of the whole cluster, twice, loses no acknowledged write and applies none twice."""
    async with RealCluster(tmp_path) as cluster, cluster.client() as client:
        async with open_load(client) as load:
            for _ in range(2):
                await load.wait_for_writes(200)
                await cluster.kill(*cluster.nodes)
                await cluster.start(*cluster.nodes)
            await load.wait_for_writes(100)
        await load.verify()
        await cluster.until_converged()


async def test_leader_that_is_told_to_stop_hands_over(tmp_path: Path) -> None:
    """On SIGTERM under load, the leader hands over, exits cleanly, and restarts with its data."""
    async with stable_leader(RealCluster(tmp_path)) as cluster, cluster.client() as client:
        async with open_load(client) as load:
            leader = await cluster.leader()
            before = await status_of(cluster, leader)
            assert await cluster.stop(leader) == 0
            assert " stopped" in cluster.nodes[leader].log()
            after = await status_of(cluster, await cluster.leader(other_than=leader))
            assert after["term"] == before["term"] + 1, "an election by timeout, no hand-over"
            await cluster.start(leader)
            await load.wait_for_writes(100)
        await load.verify()
        await cluster.until_converged()


async def test_a_busy_client_recovers_with_its_cluster(tmp_path: Path) -> None:
    """A client sends 200 puts per second while two of three nodes are killed and restarted.

    Once another client can write again, all of its queued puts complete.
    """
    async with RealCluster(tmp_path) as cluster:
        kept, *others = cluster.nodes
        results: list[object] = []
        started = goal = 0

        async def are_started() -> bool:
            return started >= goal

        async def are_written() -> bool:
            return len(results) >= goal

        async with (
            cluster.client(kept, *others, timeout_ms=PATIENT_MS) as busy,
            cluster.client() as other,
            trio.open_nursery() as nursery,
        ):

            async def write() -> None:
                nonlocal started
                while True:
                    busy.request_nowait("put", [f"k{started}", b"", None, None], results.append)
                    started += 1
                    await trio.sleep(WRITE_EVERY_S)  # sleep: paces the writes

            nursery.start_soon(write)
            goal = 200
            await until(are_written, "the first puts are answered")
            await cluster.kill(*others)
            goal = started + MANY
            await until(are_started, "more puts are waiting than can have a sequence number")
            await cluster.start(*others)
            await other.put("other", b"")
            await until(are_written, "what waited is written")
            assert {type(result) for result in results} == {int}
            nursery.cancel_scope.cancel()
