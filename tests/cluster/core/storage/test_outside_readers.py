"""Another program keeps a query open on a database of a running node."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import apsw
import pytest
import trio

from cluster.core.node import doctor
from cluster.core.node.node import Node
from cluster.core.storage import indexing
from simulation.node.world import World
from tests.simulation.scripted import Scripted, leader, until

pytestmark = pytest.mark.slow

ENTRIES_MAX = 10
LONG_S = 14


@contextmanager
def open_query(path: Path) -> Iterator[None]:
    """Read as `sqlite3 -readonly` does."""
    with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as reader:
        reader.execute("BEGIN; SELECT count(*) FROM sqlite_schema").fetchall()
        yield


def node_of(world: World, name: str) -> Node:
    node = world.machines[name].node
    assert node is not None
    return node


async def write(world: World, seconds: float) -> None:
    async with world.open_client(901, Random(2)) as client:
        for number in range(round(3 * seconds)):
            await client.put(f"held/{number}", b"v")
            await trio.sleep(1 / 3)


async def reports(node: Node) -> tuple[list[str], list[str]]:
    """Return the warnings of `doctor` about checkpoints, and the files in the metric."""
    found = [each for each in await doctor.findings(node) if "checkpoints" in each["detail"]]
    assert all(each["level"] == "warning" and "fuser" in each["remedy"] for each in found)
    families = {family.name: family.samples for family in node.metrics.collect()}
    samples = families.get("tremula_checkpoint_blocked_seconds", [])
    files = [sample.labels["file"] for sample in samples if sample.value]
    return [each["detail"] for each in found], files


def test_the_log_stays_short_and_a_power_cut_loses_nothing() -> None:
    """The entries that were cut exist only in the write-ahead file, so it must be on the disk."""

    async def script(world: World) -> None:
        name = world.stage.others(await leader(world))[0]
        node, machine = node_of(world, name), world.machines[name]
        node.housekeeping.log_entries_max = ENTRIES_MAX
        with open_query(node.directory.state_path):
            held_at = node.machine.applied_index
            await write(world, 5)
            await until(lambda: node.raft_log.first.index > held_at + ENTRIES_MAX)
            await until(lambda: not node.raft_log.dirty)
            world.stage.crash_now(name, power=True)
            await machine.wait_exited()
        world.stage.start(name)
        await until(lambda: machine.has_core and node_of(world, name).has_caught_up())
        assert "damaged" not in machine.log.getvalue()

    Scripted(script).run()


@pytest.mark.parametrize("file", ["state.db", "index.db"])
def test_the_reader_is_reported_until_it_ends(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`doctor`, the log and the metric name the file."""
    monkeypatch.setattr(indexing, "CHECKPOINT_BYTES", 0)

    async def script(world: World) -> None:
        node, log = node_of(world, "a"), world.machines["a"].log
        await write(world, 1)
        with open_query(node.directory.path / file):
            await write(world, LONG_S)
            (detail,), files = await reports(node)
            assert detail.startswith(f"another program has blocked the checkpoints of {file} for")
            assert files == [file]
            assert log.getvalue().count("another program blocks checkpoints") == 1
        await until(lambda: "checkpoints are no longer blocked" in log.getvalue())
        assert await reports(node) == ([], [])

    Scripted(script).run()


def test_searches_do_not_hide_the_reader() -> None:
    """One of the node's own readers is always open."""

    async def script(world: World) -> None:
        node = node_of(world, "a")
        with open_query(node.directory.state_path):
            for _ in range(5 * LONG_S):
                with closing(node.open_reader()):
                    await write(world, 1 / 3)
            await write(world, 1)
            assert (await reports(node))[1] == ["state.db"]

    Scripted(script).run()


def test_the_nodes_own_reader_is_not_reported() -> None:
    """A backup of a large state reads for minutes."""

    async def script(world: World) -> None:
        node = node_of(world, "a")
        assert node.storage is not None
        with closing(node.storage.pin_reader()):
            await write(world, LONG_S)
            assert await reports(node) == ([], [])

    Scripted(script).run()
