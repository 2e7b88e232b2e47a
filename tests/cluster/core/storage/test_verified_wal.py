"""Damage in `state.db-wal` or in a snapshot is never read, copied or given a new checksum."""

import gc
import os
import shutil
import struct
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import apsw
import pytest

from cluster.core.machine import kv_table, state, verified_wal
from cluster.core.machine.corruption import CorruptState
from cluster.core.machine.dense_copy import copy_rows
from cluster.core.raft import wal_format, wal_tail
from cluster.core.storage.scan import scan_stopped
from tests.cluster.core.storage.member_storage import MemberStorage

GOOD, BAD = b"balance=1", b"balance=0"
FRAME_BYTES = wal_format.FRAME_HEADER_BYTES + state.PAGE_BYTES


@pytest.fixture
def home(tmp_path: Path) -> Iterator[MemberStorage]:
    """Yield a state whose last commits are only in the write-ahead file."""
    home = MemberStorage(tmp_path / "a")
    for number in range(5):
        commit(home, f"key-{number}", bytes([number]) * 120_000)
    commit(home, "account", GOOD)
    yield home
    home.close()


def commit(home: MemberStorage, key: str, value: bytes) -> None:
    home.write(key, value=value)
    home.storage.machine.commit()


def wal_of(directory: Path) -> Path:
    return directory / "state.db-wal"


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def flip_balance(home: MemberStorage) -> None:
    wal = wal_of(home.directory.path)
    overwrite(wal, 0, wal.read_bytes().replace(GOOD, BAD))


async def test_a_flipped_bit_is_neither_read_nor_moved(home: MemberStorage) -> None:
    """Readers, snapshots and both kinds of checkpoint fail."""
    flip_balance(home)
    storage = home.storage
    with pytest.raises(CorruptState, match="write-ahead file"):
        storage.open_reader()
    with pytest.raises(CorruptState):
        await storage.take_snapshot(storage.snapshot_path())
    with pytest.raises(CorruptState):
        await storage.checkpoint()
    with pytest.raises(CorruptState):
        storage.close()
    assert BAD not in home.directory.state_path.read_bytes()


@pytest.mark.parametrize("how", ["closed", "collected"])
def test_the_last_connection_does_not_move_it_either(home: MemberStorage, how: str) -> None:
    """The next open drops the damaged transaction, which the Raft log still has."""
    last = state.connect(home.directory.state_path)
    state.load(last)
    home.storage.machine.connection.close()
    flip_balance(home)
    if how == "closed":
        last.close()
    del last
    gc.collect()
    home.storage = home.open()
    assert kv_table.get(home.storage.machine.connection, "account") is None
    assert kv_table.get(home.storage.machine.connection, "key-4") is not None


@pytest.mark.parametrize("is_dense", [False, True])
def test_damage_during_a_copy_fails_it(home: MemberStorage, tmp_path: Path, is_dense: bool) -> None:
    """A copy can take minutes, so the check at its start is not enough."""
    with closing(home.storage.open_reader()) as reader:
        if not is_dense:
            reader.execute("BEGIN; SELECT * FROM meta").fetchall()
        flip_balance(home)
        with pytest.raises((CorruptState, apsw.CorruptError)):
            (copy_rows if is_dense else state.backup)(reader, tmp_path / "copy")


@pytest.mark.slow
def test_every_kind_of_damage_to_a_frame_is_found(home: MemberStorage) -> None:
    """Flipped bits in pages and their numbers, lost and misplaced writes, and a truncation."""
    connection, wal, random = (
        home.storage.machine.connection,
        wal_of(home.directory.path),
        Random(1),
    )
    data = wal.read_bytes()
    frames, moved = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
    assert frames - moved > 300, "several queries are needed"
    for number in range(moved, frames):
        start = wal_format.HEADER_BYTES + number * FRAME_BYTES
        at = start + random.choice([random.randrange(8), random.randrange(24, FRAME_BYTES)])
        other = start + (FRAME_BYTES if number == moved else -FRAME_BYTES)
        offset, damage = random.choice([
            (at, bytes([data[at] ^ 1 << random.randrange(8)])),
            (start, bytes(len(data) - start)),
            (start, data[other : other + FRAME_BYTES]),
        ])  # fmt: skip
        if data[offset : offset + 8] == damage[:8]:
            continue
        overwrite(wal, offset, damage)
        with pytest.raises(apsw.CorruptError):
            verified_wal.verify_frames(connection)
        overwrite(wal, offset, data[offset : offset + len(damage)])
    verified_wal.verify_frames(connection)
    os.truncate(wal, len(data) - 1)
    with pytest.raises(apsw.CorruptError):
        verified_wal.verify_frames(connection)
    os.truncate(wal, wal_format.HEADER_BYTES)
    with pytest.raises(CorruptState), state.connected(home.directory.state_path) as reader:
        state.load(reader)


@pytest.mark.parametrize("order", "<>")
def test_the_sum_is_that_of_sqlite_in_both_byte_orders(home: MemberStorage, order: str) -> None:
    """The write-ahead file has the byte order of the machine that wrote it."""
    random = Random(2)
    parts, seed = (random.randbytes(8), random.randbytes(2048)), (7, 0xFFFFFFFF)
    checksum = wal_tail._checksum(order, b"".join(parts), seed)
    packed = [struct.pack(">2I", *each) for each in (seed, checksum)]
    block = verified_wal._as_block(packed[0], parts, packed[1], order)
    assert home.storage.machine.connection.execute("SELECT verify_checksum(?)", (block,)).get == 1


@pytest.mark.slow
def test_concurrent_writes_and_checkpoints_raise_no_alarm(home: MemberStorage) -> None:
    """The file is reused while a reader verifies it, and large transactions rewrite frames."""
    done, errors = threading.Event(), []

    def verify() -> None:
        with closing(home.storage.open_reader()) as reader:
            while not done.is_set():
                try:
                    verified_wal.verify_frames(reader)
                except apsw.Error as error:
                    errors.append(error)

    connection = home.storage.machine.connection
    thread = threading.Thread(target=verify)
    thread.start()
    try:
        for number in range(60):
            home.write("spilled", value=bytes([number]) * 50_000)
            connection.cache_flush()
            commit(home, "spilled", bytes([number + 1]) * 50_000)
            if number % 3 == 0:
                state.checkpoint(connection)
    finally:
        done.set()
        thread.join()
    assert errors == []


def test_a_writer_s_lock_does_not_fail_a_verification(home: MemberStorage) -> None:
    """A reader's StorageFailed would stop a healthy node."""
    locks = [apsw.BusyError("database is locked")] * 2

    class Contended(apsw.Connection):
        def wal_checkpoint(self, dbname: str | None = None, mode: int = 0) -> tuple[int, int]:
            if locks:
                raise locks.pop()
            return super().wal_checkpoint(dbname, mode)

    with closing(Contended(str(home.directory.state_path), vfs=state.CHECKSUMS)) as reader:
        reader.set_busy_timeout(1_000)
        state.load(reader)
        verified_wal.verify_frames(reader)
    assert not locks


@pytest.mark.parametrize("damage", ["flipped", "truncated"])
def test_old_frames_never_replace_checkpointed_pages(
    home: MemberStorage, tmp_path: Path, damage: str
) -> None:
    """A killed node's write-ahead file still has what was checkpointed. If SQLite recovers only a
    part of it, old and new pages would mix. Looking at the state must not hide that."""
    state.checkpoint(home.storage.machine.connection)
    killed = tmp_path / "killed"
    shutil.copytree(home.directory.path, killed)
    middle = wal_of(killed).stat().st_size // FRAME_BYTES // 2 * FRAME_BYTES + 1000
    if damage == "flipped":
        overwrite(wal_of(killed), middle, b"?")
    else:
        os.truncate(wal_of(killed), middle)
    assert "write-ahead file is damaged" in scan_stopped(killed)[1][0]
    for _ in range(2):
        with pytest.raises(CorruptState, match="write-ahead file is damaged"):
            state.open_state(killed / "state.db")


@pytest.mark.parametrize("value", [0, 1, 2, 128, 1 << 16, 1 << 24, 1 << 40, 1 << 60])
def test_a_counter_is_read_from_the_file_in_every_width(tmp_path: Path, value: int) -> None:
    """A wrong value would be a false alarm."""
    with closing(apsw.Connection(str(tmp_path / "db"))) as connection:
        connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, text, blob, other, value)")
        connection.execute("INSERT INTO t VALUES(0, ?, x'0102', 300, ?)", ("é" * 101, value))
        assert verified_wal._stored_integer(connection, 2, 4) == value


async def test_a_damaged_snapshot_is_not_sent_or_backed_up(home: MemberStorage) -> None:
    """Both compute their digest from what they read."""
    path = home.storage.snapshot_path()
    path.touch()
    os.link(path, link := path.with_name("link"))
    with closing(await home.storage.take_snapshot(path)) as snapshot:
        data = link.read_bytes()
        assert b"".join(snapshot.read(at, 50_001) for at in range(0, len(data), 50_001)) == data
        overwrite(link, at := data.index(GOOD), BAD)
        for offset, size in ((at, 9), (0, len(data))):
            with pytest.raises(OSError, match="damaged"):
                snapshot.read(offset, size)
