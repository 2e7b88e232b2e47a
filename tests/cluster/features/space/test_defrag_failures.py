"""A defragmentation that fails stops its node only if the state itself cannot be written."""

import errno
import os
from collections.abc import Callable
from types import SimpleNamespace

import apsw
import pytest
import trio

from cluster.core.machine import state
from cluster.core.node.node import Node
from cluster.core.raft.log import StorageFailed
from cluster.core.storage import comparison, indexing, repairs
from cluster.core.storage.disk_space import Disk
from cluster.features.erasure import purge, queries, table
from cluster.features.space import defrag
from cluster.features.space.defrag import Defragmenter
from simulation.node.sqlite_disk import WriteFault
from simulation.node.world import World
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, node_of
from tests.simulation.scripted import Scripted, leader, until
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


def test_damage_to_the_copy_starts_no_repair() -> None:
    """SQLite's error does not say which of the two files is damaged."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, a_follower(cluster))
        held = HeldThread(node.components[Defragmenter], defrag.copy_rows)
        held.error = apsw.CorruptError("database disk image is malformed")
        held.may_end.set()
        await expect_failure(node, "malformed")
        await cluster.sleep(1)
        assert node_of(cluster, node.name) is node
        await check_next_run(cluster, node.name)

    SimulatedCluster(0).run(scenario)


def test_a_failed_commit_of_the_state_allows_no_more_reads() -> None:
    """The commit was rolled back, so a read would miss acknowledged writes."""

    def refuse_commit(cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
        if sql == "COMMIT":
            raise apsw.FullError("database or disk is full")
        return True

    ranges = []

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, cluster.leader)
        async with cluster.client() as client:
            await client.put("app/key", b"")
            node.machine.connection.exec_trace = refuse_commit
            await expect_failure(node, "disk is full")
            ranges.append(await client.range(prefix="app/"))

    with pytest.raises(StorageFailed, match="disk is full"):
        SimulatedCluster(0).run(scenario, nodes=1)
    assert ranges == []


async def erase(node: Node) -> None:
    """Erase the past of a key, and wait until every node has purged its files."""
    await node.client.submit("erasure.start", ["secret", None])

    def is_done() -> bool:
        (newest,) = table.newest(node.machine.connection, 1)
        return queries.describe(node.machine, newest)["state"] == "done"

    await until(is_done)


def test_an_erasure_rebuilds_a_damaged_index() -> None:
    """Only the copy reads the damaged page."""

    async def scenario(cluster: Cluster) -> None:
        node = node_of(cluster, cluster.leader)
        await cluster.sleep(3)
        await node.components[Defragmenter].run()  # empties the write-ahead file
        await cluster.sleep(1)
        index = node.replica.index
        page = index._connection.execute(
            "SELECT rootpage FROM sqlite_schema WHERE name = 'blocks'"
        ).get
        with index.path.open("r+b") as file:
            file.seek(page * indexing.PAGE_BYTES - 100)
            file.write(b"damage")
        await erase(node)
        assert index.rebuilds == 1

    SimulatedCluster(0).run(scenario, nodes=1)


def test_an_erasure_repairs_a_damaged_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not wait until the background check reaches the page."""
    monkeypatch.setattr(comparison, "PASS_EVERY_S", 3_600.0)
    monkeypatch.setattr(comparison, "SLICE_EVERY_S", 3_600.0)
    page = b"\xa1" * (state.PAGE_BYTES - 16)

    async def script(world: World) -> None:
        first = world.machines[await leader(world)]
        damaged = next(each for each in world.machines.values() if each is not first)
        damaged.damage_state(WriteFault("flipped", "state.db", page))
        async with world.open_client(1_730, world.fork_random()) as client:
            await client.put("unread", page * 4)
        await until(lambda: damaged.disk.write_fault is None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(erase, first.node)
            await until(lambda: damaged.node is not None and damaged.node.repair.repaired)
            for kept in damaged.node.directory.path.glob(f"{repairs.KEPT}*"):
                kept.unlink()  # the erasure waits until an operator does this

    Scripted(script).run()


def test_an_erasure_waits_for_a_file_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs one to list the copies in the data directory."""
    refusals = [OSError(errno.EMFILE, "Too many open files")] * 2

    def listdir(path: str) -> list[str]:
        if refusals:
            raise refusals.pop()
        return os.listdir(path)

    async def scenario(cluster: Cluster) -> None:
        await erase(node_of(cluster, cluster.leader))
        assert refusals == []

    monkeypatch.setattr(purge, "os", SimpleNamespace(listdir=listdir))
    SimulatedCluster(0).run(scenario, nodes=1)
