"""What a node does when it starts on a copy of its data directory."""

import io
import os
import shutil
import sys
from pathlib import Path

import msgpack
import pytest

from cluster.core.config import load
from cluster.core.machine import operations, state
from cluster.core.node.copied_directory import open_directory
from cluster.core.raft.log import LogEntry
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage import recovery, stamp
from cluster.core.storage.datadir import DataDir
from cluster.core.storage.stamp import STAMP
from cluster.core.storage.storage import Storage
from cluster.core.system.logs import NodeLog
from tests.cluster.core.storage.interruption import interrupt

A, B = (["a", "uid", "a:1", "voter"], ["b", "uid-b", "b:1", "voter"])


class Machine:
    """The files of node a."""

    def __init__(self, folder: Path, founders: list[list[str]], hold: int = 0) -> None:
        self.data, self.output, self._old = folder / "data", io.StringIO(), folder / "old"
        (file := folder / "node.toml").write_text(
            f'[node]\nname = "a"\ndata_dir = "{self.data}"\n[cluster]\n'
            f'peers = [{{ name = "a", address = "127.0.0.1:1" }}]\nhold_entry_version = {hold}\n'
        )
        self._config = load(file, {})
        directory = DataDir.open(self.data, "a", lambda: "uid")
        directory.join("first", founders)
        Storage(directory, lambda applied: None, 0).close()
        directory.close()

    async def start(self) -> str | None:
        """Open the directory like a node, and return its cluster id."""
        log = NodeLog(self.output, node="a", level="info", format="text", wall_ms=lambda: 0)
        directory = await open_directory(self._config, log, lambda: os.urandom(8).hex(), 0)
        directory.close()
        assert directory.lost_data is None
        return directory.identity.cluster_id

    async def put_back_old_copy(self, in_place: bool = False) -> None:
        await self.start()
        shutil.copytree(self.data, self._old)
        for _ in range(2):  # the second new stamp may get the inode number of the copied one
            await self.start()
        if not in_place:
            shutil.rmtree(self.data)
        shutil.copytree(self._old, self.data, dirs_exist_ok=True)


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("others", [[], [[*B[:3], "learner"]]])
async def test_the_only_voter_starts_a_new_history_once(
    tmp_path: Path, in_place: bool, others: list[list[str]]
) -> None:
    """The copy may replace the directory, or overwrite its files."""
    machine = Machine(tmp_path, [A, *others])
    await machine.put_back_old_copy(in_place)
    assert await machine.start() == await machine.start() != "first"
    assert machine.output.getvalue().count("started a new history") == 1


def test_the_creation_time_stands_in_for_the_generation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A chown does not change it."""
    monkeypatch.setattr(stamp, "_FS_IOC_GETVERSION", 0)
    stamp.renew(tmp_path)
    created = bytes.fromhex((tmp_path / STAMP).read_text().partition("generation")[2])
    if not created:
        pytest.skip("this file system has no creation times")
    seconds = int.from_bytes(created[:8], sys.byteorder)
    assert tmp_path.stat().st_mtime - 3600 < seconds <= (tmp_path / STAMP).stat().st_mtime
    os.chown(tmp_path / STAMP, os.getuid(), os.getgid())
    assert not stamp.is_copy(tmp_path)


async def test_the_original_keeps_its_history(tmp_path: Path) -> None:
    """So does a copy without a stamp, and one that `cluster node recover` has prepared."""
    machine = Machine(tmp_path, [A])
    await machine.start()
    machine.data.rename(tmp_path / "moved").rename(machine.data)
    os.chown(machine.data / STAMP, os.getuid(), os.getgid())
    os.utime(machine.data / STAMP, (0, 0))
    assert await machine.start() == "first"
    await machine.put_back_old_copy()
    (machine.data / STAMP).unlink()
    assert await machine.start() == "first"
    (machine.data / STAMP).write_text("of another inode")
    directory = DataDir.open_copy(machine.data, "a")
    done = recovery.recover(directory, recovery.RecoveryPlan("a:1", "new", 0, margin=5))
    directory.close()
    assert await machine.start() == done.cluster_id
    assert machine.output.getvalue() == ""


@pytest.mark.parametrize("case", ["two voters", "unapplied promotion", "replaced founder"])
async def test_other_members_are_left_to_their_leader(tmp_path: Path, case: str) -> None:
    """A recovery would split the cluster. The state may not have the newest members yet.

    The directory remains a copy after a restart, unless the operator deletes the stamp.
    """
    founders = {"two voters": [A, B], "replaced founder": [["a", "earlier", *A[2:]]]}
    machine = Machine(tmp_path, founders.get(case, [A]))
    if case == "unapplied promotion":
        log = SqliteLog.open(machine.data / "raft.db")
        body = msgpack.packb((operations.VERSION, 0, 0, "promoted", "b", "", [A, B]))
        log.append(LogEntry(bytes([operations.MEMBERSHIP]) + body, 2, 1))
        log.commit()
        log.close()
    await machine.put_back_old_copy()
    assert await machine.start() == await machine.start() == "first"
    assert machine.output.getvalue().count("does not vote until") == 2
    (machine.data / STAMP).unlink()
    await machine.start()
    assert machine.output.getvalue().count("\n") == 2


@pytest.mark.parametrize("version", [9, operations.VERSION])
async def test_a_held_format_only_warns(tmp_path: Path, version: int) -> None:
    """A hold that remains in the file after the upgrade has no effect."""
    machine = Machine(tmp_path, [A], hold=9)
    with state.connected(machine.data / "state.db") as connection:
        state.store_entry_version(connection, version)
    await machine.put_back_old_copy()
    assert (await machine.start() == "first") == (version == 9)
    assert "is a copy" in machine.output.getvalue()


async def test_an_interrupted_recovery_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state is then ahead of the log, which must not count as lost data."""
    machine = Machine(tmp_path, [A])
    await machine.put_back_old_copy()
    directory = DataDir.open_copy(machine.data, "a")
    with monkeypatch.context() as patch:
        patch.setattr(SqliteLog, "reset", interrupt)
        with pytest.raises(KeyboardInterrupt):
            recovery.recover(directory, recovery.RecoveryPlan("a:1", "new", 0))
    directory.close()
    assert await machine.start() not in ("first", None)
