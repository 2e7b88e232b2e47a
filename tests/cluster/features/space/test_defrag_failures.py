"""A defragmentation that fails leaves its node running, however many of its tasks notice."""

from __future__ import annotations

from collections.abc import Callable

import apsw
import pytest
import trio

from cluster.core.node.node import Node
from cluster.core.storage.disk_space import Disk
from cluster.features.space import defrag
from cluster.features.space.defrag import Defragmenter
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, node_of
from tremula.errors import Rejected

pytestmark = pytest.mark.slow


class HeldThread:
    """Holds the next call of one function in a thread, which no cancellation can end."""

    def __init__(self, owner: object, function: Callable[..., object]) -> None:
        self.has_started, self.may_end = trio.Event(), trio.Event()
        self.error: Exception | None = None  # raised instead of the call's result
        self._function, self._blocking = function, owner._blocking
        owner._blocking = self._run

    async def _run(self, function: Callable[..., object], *arguments: object) -> object:
        result = await self._blocking(function, *arguments)
        if function == self._function and not self.has_started.is_set():
            self.has_started.set()
            with trio.CancelScope(shield=True):
                await self.may_end.wait()
            if self.error is not None:
                raise self.error
        return result


async def expect_failure(node: Node, problem: str) -> None:
    with pytest.raises(Rejected, match=problem):
        await node.components[Defragmenter].run()
    assert problem in node.components[Defragmenter].status()["error"]


async def check_next_run(cluster: Cluster, name: str) -> None:
    defragmenter = node_of(cluster, name).components[Defragmenter]
    assert defragmenter.status()["state"] == "failed"
    await defragmenter.run()
    assert (defragmenter.status()["state"], defragmenter.status()["error"]) == ("done", None)
    async with cluster.client() as client:
        await client.put("after", b"")
    await cluster.settle()


def test_a_snapshot_arrives_during_the_last_checkpoint() -> None:
    """The task that follows the log and the one that replaces the file both notice it."""

    async def scenario(cluster: Cluster) -> None:
        name = a_follower(cluster)
        node, leader = node_of(cluster, name), node_of(cluster, cluster.leader)
        await cluster.sleep(5)  # the node's own checkpoints are done
        cluster.partition(name, [each for each in cluster.names if each != name])
        original = node.machine
        held = HeldThread(node.storage, node.storage._checkpoint_in_thread)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_failure, node, "received a snapshot")
            await held.has_started.wait()
            async with cluster.client() as client:
                for _ in range(3):
                    await client.put("missed", b"")
            await leader.housekeeping.scrub_log(leader.machine.applied_index)
            cluster.heal()
            await cluster.eventually(lambda: node.machine is not original)
            await cluster.sleep(0.1)
            held.may_end.set()
        await check_next_run(cluster, name)

    SimulatedCluster(0).run(scenario)


def test_too_much_is_written_during_the_last_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same two tasks notice that."""
    monkeypatch.setattr(defrag, "DEFRAG_BACKLOG_BYTES_MAX", 10_000)

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, cluster.leader)
        await cluster.sleep(5)
        held = HeldThread(node.storage, node.storage._checkpoint_in_thread)
        async with trio.open_nursery() as nursery, cluster.client() as client:
            nursery.start_soon(expect_failure, node, "too much was written")
            await held.has_started.wait()
            await client.put("large", bytes(20_000))
            await cluster.sleep(0.1)
            held.may_end.set()
        await check_next_run(cluster, node.name)

    SimulatedCluster(0).run(scenario, nodes=1)


def test_the_disk_fills_during_the_copy() -> None:
    """The thread that copies and the task that watches the disk both notice it."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, cluster.leader)
        measure = node.disk_space._measure
        held = HeldThread(node.components[Defragmenter], defrag.copy_rows)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_failure, node, "the disk needs")
            await held.has_started.wait()
            node.disk_space._measure = lambda path: Disk(0, 1 << 40)
            await cluster.sleep(0.1)
            held.error = apsw.FullError("database or disk is full")
            held.may_end.set()
        node.disk_space._measure = measure
        await check_next_run(cluster, node.name)

    SimulatedCluster(0).run(scenario, nodes=1)
