"""Tests for a node's durable state: checkpoints, and creating and installing snapshots."""

import gc
import os
import resource
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from itertools import pairwise
from pathlib import Path

import msgpack
import pytest
import trio

from cluster.core.machine import kv_table, operations, state
from cluster.core.machine.corruption import CorruptState
from cluster.core.machine.machine import UNCOMMITTED_BYTES_MAX, UNCOMMITTED_ENTRIES_MAX
from cluster.core.raft.log import StorageFailed
from cluster.core.raft.snapshot import SnapshotSource
from cluster.core.storage import storage
from tests.cluster.core.storage.member_storage import INITIAL_MEMBERS, MemberStorage, add_free_pages
from tests.harness.entries import dump
from tests.harness.faults.file_size import file_size_limit
from tremula.errors import Overloaded

CHUNK = 1500


@pytest.fixture
def homes() -> Iterator[Callable[..., MemberStorage]]:
    opened: list[MemberStorage] = []

    def make(path: Path, *arguments: str) -> MemberStorage:
        opened.append(MemberStorage(path, *arguments))
        return opened[-1]

    yield make
    for home in opened:
        home.close()


@asynccontextmanager
async def running(home: MemberStorage) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        home.storage.run_in(nursery)
        yield


async def snapshot_of(home: MemberStorage) -> SnapshotSource | None:
    """Create a snapshot in the same way as the Raft driver."""
    ready: list[SnapshotSource | None] = []
    async with running(home):
        home.storage.create_snapshot(ready.append)
        assert ready == []
    assert len(ready) == 1
    return ready[0]


async def test_a_founder_keeps_its_entry_version_after_a_power_cut(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Without it, a founder would write old entries, and later upgrade its state alone."""
    with closing(homes(tmp_path / "a").crash(tmp_path / "copy", lost="*-wal")) as connection:
        assert state.entry_version(connection) == operations.VERSION


def send(source: SnapshotSource, to: MemberStorage) -> None:
    """Transfer a snapshot in chunks, and install it."""
    sink = to.storage.receive_snapshot()
    for offset in range(0, source.size, CHUNK):
        sink.write(source.read(offset, CHUNK))
    sink.seal()
    sink.install()


@contextmanager
def no_more_files() -> Iterator[None]:
    """Prevent this process from opening files."""
    gc.collect()  # otherwise leftovers of earlier tests could free descriptors
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.open(os.devnull, os.O_RDONLY)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_storage_survives_running_out_of_file_descriptors(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Checkpoints and snapshots are postponed, a long read gets `overloaded`, and writes
    continue."""
    home = homes(tmp_path / "a")
    home.write("one")
    with no_more_files():
        assert await home.storage.checkpoint() is None
        assert await snapshot_of(home) is None
        with pytest.raises(Overloaded, match="open files"):
            home.storage.open_reader()
        home.write("two")
    assert await home.storage.checkpoint() == home.storage.machine.applied_index
    source = await snapshot_of(home)
    assert source is not None
    source.close()


def test_a_new_state_knows_its_cluster_and_initial_members(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The directory supplies them once. After that, the log determines the members."""
    home = homes(tmp_path / "a")
    assert home.storage.machine.cluster_id == "cluster"
    assert home.storage.machine.members == INITIAL_MEMBERS
    connection = home.storage.machine.connection
    connection.execute("UPDATE meta SET members = ?", (msgpack.packb(INITIAL_MEMBERS[:1]),))
    connection.close()
    home.storage = home.open()
    assert home.storage.machine.members == INITIAL_MEMBERS[:1]


def test_a_joining_node_starts_with_the_oldest_entry_version(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Only initial members start with the newest entry version.

    A leader that assumed it would stop all members of the previous release.
    """
    assert homes(tmp_path / "a").storage.machine.entry_version == operations.VERSION
    assert homes(tmp_path / "c", "c").storage.machine.entry_version == operations.VERSION_MIN


def test_applied_entries_are_reported_and_in_the_tail(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Each entry is reported once, and its events are available to readers at the end of the
    log."""
    home = homes(tmp_path / "a")
    assert home.write("x", "y") == [1, 2]
    assert home.write("x") == [3]
    assert [(applied.index, applied.batch.count) for applied in home.applied if applied.batch] == [
        (2, 2),
        (3, 1),
    ]
    assert (home.storage.machine.steady_ms, home.storage.machine.elapsed_ms) == (1_000_000, 1000)
    events = home.storage.tail.read(1, 10, 1 << 20)
    assert events is not None
    assert [(event.revision, event.key) for event in events] == [(1, "x"), (2, "y"), (3, "x")]


async def test_a_checkpoint_returns_the_durable_index(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Everything up to the returned index survives the loss of the write-ahead file."""
    home = homes(tmp_path / "a")
    for number in range(20):
        home.write(f"key-{number}")
    durable = await home.storage.checkpoint()
    assert durable == home.storage.machine.applied_index == 21
    home.write("later")
    found = home.crash(tmp_path / "crashed", lost="state.db-wal")
    assert state.load(found).applied_index >= durable
    assert kv_table.get(found, "key-19") is not None
    found.close()


@pytest.mark.slow
@pytest.mark.parametrize("value", [b"v", b"v" * (UNCOMMITTED_BYTES_MAX // 8)])
async def test_uncommitted_entries_are_bounded(
    tmp_path: Path, homes: Callable[..., MemberStorage], value: bytes
) -> None:
    """The bound holds for many small entries and for a few large ones."""
    home = homes(tmp_path / "a")
    for number in range(2 * UNCOMMITTED_ENTRIES_MAX):
        home.write(f"key-{number}", value=value)
        home.storage.commit_if_due()
        found = home.crash(tmp_path / f"crash-{number}")
        written = state.load(found)
        found.close()
        missing = home.storage.machine.applied_index - written.applied_index
        assert missing < UNCOMMITTED_ENTRIES_MAX
        assert missing * len(value) < UNCOMMITTED_BYTES_MAX
    assert written.applied_index > UNCOMMITTED_ENTRIES_MAX
    home.write("last")
    home.storage.machine.commit()
    reader = home.storage.open_reader()
    assert state.load(reader).applied_index == home.storage.machine.applied_index
    reader.close()


async def test_a_checkpoint_during_writes_is_consistent(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Entries are still applied while the checkpoint thread moves pages."""
    home = homes(tmp_path / "a")
    durable: list[int | None] = []

    async def checkpoint() -> None:
        durable.append(await home.storage.checkpoint())

    for round_ in range(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(checkpoint)
            for number in range(20):
                home.write(f"{round_}-{number}")
                await trio.lowlevel.checkpoint()
    assert [index for index in durable if index is not None]
    home.storage.machine.commit()
    found = home.crash(tmp_path / "crashed")
    assert dump(found) == dump(home.storage.machine.connection)
    found.close()


async def test_a_snapshot_becomes_the_state_of_a_peer(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The peer gets every row, the position and the digest, and continues from there."""
    home, peer = homes(tmp_path / "a"), homes(tmp_path / "b", "b")
    for number in range(50):
        home.write(f"key-{number}")
    peer.write("older")
    source = await snapshot_of(home)
    assert source is not None
    assert (source.index, source.term) == (51, 1)
    assert source.members.encode() == INITIAL_MEMBERS
    home.write("after the copy")
    send(source, peer)
    source.close()

    machine = peer.storage.machine
    assert peer.installed == 1
    assert machine.applied_index == 51
    assert kv_table.get(machine.connection, "older") is None
    assert kv_table.get(machine.connection, "after the copy") is None
    assert peer.storage.tail.first_revision is None
    peer.write("after the copy")
    assert dump(machine.connection) == dump(home.storage.machine.connection)
    assert machine.digest == home.storage.machine.digest


@pytest.mark.slow
async def test_a_snapshot_has_no_free_pages(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """A snapshot is compact, but is a complete state with valid checksums."""
    home, peer = homes(tmp_path / "a"), homes(tmp_path / "b", "b")
    for number in range(50):
        home.write(f"key-{number}")
    size = add_free_pages(home)
    before = home.files()
    source = await snapshot_of(home)
    assert source is not None
    assert source.size < size // 4
    assert home.files() == before
    send(source, peer)
    source.close()
    connection = peer.storage.machine.connection
    assert dump(connection) == dump(home.storage.machine.connection)
    assert state.verify(connection) > 0


async def test_snapshots_leave_no_files_behind(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """A snapshot leaves no file in the directory, and leftovers of a crash are removed at
    startup."""
    home = homes(tmp_path / "a")
    before = home.files()
    source = await snapshot_of(home)
    assert source is not None
    assert home.files() == before
    source.close()
    (home.directory.path / "state.db.copy-7").write_bytes(b"half")
    home.storage.machine.connection.close()
    home.storage = home.open()
    assert home.files() == before


async def test_a_node_survives_a_full_disk_during_a_snapshot(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The peer has to wait, and the partial snapshot is removed."""
    home = homes(tmp_path / "a")
    home.write(*(f"key-{number}" for number in range(200)))
    assert await home.storage.checkpoint() is not None
    before = home.files()
    with file_size_limit(8192):
        assert await snapshot_of(home) is None
    assert home.files() == before
    source = await snapshot_of(home)
    assert source is not None
    source.close()
    home.write("more")


async def test_a_discarded_snapshot_changes_nothing(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The state is unchanged, and the incoming file is removed."""
    home, peer = homes(tmp_path / "a"), homes(tmp_path / "b", "b")
    peer.write("x")
    before = dump(peer.storage.machine.connection)
    source = await snapshot_of(home)
    assert source is not None
    sink = peer.storage.receive_snapshot()
    sink.write(source.read(0, CHUNK))
    sink.discard()
    source.close()
    assert not peer.directory.incoming_path.exists()
    assert dump(peer.storage.machine.connection) == before
    assert peer.installed == 0


def test_failing_to_store_an_incoming_snapshot_stops_the_node(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The error names the file that could not be written."""
    home = homes(tmp_path / "a")
    sink = home.storage.receive_snapshot()
    with file_size_limit(8192), pytest.raises(StorageFailed, match="incoming"):
        sink.write(bytes(1 << 20))
    sink.discard()
    home.directory.incoming_path.mkdir()
    with pytest.raises(StorageFailed, match="incoming"):
        home.storage.receive_snapshot()


def test_a_state_older_than_the_log_is_refused(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The missing entries have been compacted away, so the state could never catch up."""
    home = homes(tmp_path / "a")
    home.write("x")
    home.storage.close()
    with pytest.raises(CorruptState, match="it ends at log index 2, and 3 was on disk"):
        home.open(3)
    home.storage = home.open(2)


def test_another_clusters_state_is_refused(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """The file may have been copied from elsewhere."""
    home, other = homes(tmp_path / "a"), homes(tmp_path / "z", "a", "other")
    other.storage.close()
    home.storage.machine.connection.close()
    shutil.copy(other.directory.state_path, home.directory.state_path)
    with pytest.raises(CorruptState, match="it belongs to cluster other"):
        home.open()


@pytest.mark.slow
def test_a_flipped_byte_is_found_before_the_node_serves(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """Corruption is found even on a page that queries rarely read."""
    home = homes(tmp_path / "a")
    home.write(*(f"key-{number}" for number in range(200)))
    home.storage.close()
    path = home.directory.state_path
    data = bytearray(path.read_bytes())
    for page in range(1, len(data) // state.PAGE_BYTES, 3):
        position = page * state.PAGE_BYTES + 1000
        flipped = bytearray(data)
        flipped[position] ^= 1
        path.write_bytes(flipped)
        with pytest.raises(CorruptState):
            home.open()
    path.write_bytes(data)
    home.storage = home.open()


def test_after_a_clean_stop_there_is_nothing_to_recover(
    tmp_path: Path, homes: Callable[..., MemberStorage]
) -> None:
    """A clean stop leaves no write-ahead file."""
    home = homes(tmp_path / "a")
    home.write("x")
    home.storage.close()
    assert "state.db-wal" not in home.files()
    home.storage = home.open()
    assert kv_table.get(home.storage.machine.connection, "x") is not None


@pytest.mark.parametrize("busy_rounds", [0, 3, 100])
async def test_large_writes_during_a_checkpoint_are_moved_in_the_thread(
    tmp_path: Path,
    homes: Callable[..., MemberStorage],
    monkeypatch: pytest.MonkeyPatch,
    busy_rounds: int,
) -> None:
    """The thread repeats its checkpoint until little is left, or the rounds are used up."""
    monkeypatch.setattr(storage, "LOOP_PAGES_MAX", 20)
    home, rounds = homes(tmp_path / "a"), 0

    async def write_meanwhile(function: Callable[[], object]) -> object:
        nonlocal rounds
        result = function()
        home.write(f"k{rounds}", value=b"v" * (100_000 if rounds < busy_rounds else 1))
        rounds += 1
        return result

    monkeypatch.setattr(home.storage, "_blocking", write_meanwhile)
    assert await home.storage.checkpoint() == home.storage.machine.applied_index
    assert rounds == min(busy_rounds + 1, storage.CHECKPOINT_ROUNDS_MAX)


async def test_a_large_write_ahead_file_shrinks_in_steps(
    tmp_path: Path, homes: Callable[..., MemberStorage], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Truncating it at once would hold the event loop."""
    step = 200_000
    monkeypatch.setattr(state, "WAL_FILE_BYTES_MAX", step)
    home = homes(tmp_path / "a")
    file = trio.Path(home.storage.machine.connection.filename_wal)
    home.write("large", value=bytes(2 * step))
    sizes = []
    for _ in range(8):
        await home.storage.checkpoint()
        sizes.append((await file.stat()).st_size)
        home.write("small")
    assert max(before - after for before, after in pairwise(sizes)) == sizes[-1] == step
