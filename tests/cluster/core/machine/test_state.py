"""Tests for the `state.db` file: corruption detection, durability and backups."""

import shutil
from pathlib import Path

import apsw
import pytest

from cluster.core.machine import kv_table, state
from cluster.core.machine.corruption import CorruptState, UnsupportedState, find_damage
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import VERSION_MIN
from cluster.core.raft.log import StorageFailed
from tests.harness.entries import Driver, dump
from tremula.limits.keys import VALUE_BYTES_MAX

PAGE = state.PAGE_BYTES
OLDER = ("PRAGMA user_version = 1", "UPDATE entry_format SET version = 2")


def filled(path: Path, keys: int = 300) -> Driver:
    """Return a driver whose state has several pages of keys and one multi-page value."""
    driver = Driver(path)
    driver.do("put", "large", bytes(range(256)) * 200)
    for number in range(keys):
        driver.do("put", f"key/{number:04}", b"x" * 100)
    return driver


def closed(path: Path, keys: int = 300) -> bytes:
    """Create a checkpointed state file without a WAL, and return its bytes."""
    driver = filled(path, keys)
    assert state.checkpoint(driver.connection).applied_index == driver.machine.applied_index
    driver.connection.close()
    assert not path.with_name(path.name + "-wal").exists()
    return path.read_bytes()


def test_a_new_state_is_empty_and_has_page_checksums(tmp_path: Path) -> None:
    """A new state has page checksums and is empty, with the no-op entry 1 counted as applied."""
    connection = state.open_state(tmp_path / "state.db")
    meta = state.load(connection)
    assert (meta.applied_index, meta.revision, meta.members) == (1, 0, [])
    assert connection.pragma("journal_mode") == "wal"
    assert connection.pragma("page_size") == PAGE
    assert int(connection.pragma("checksum_verification")) == 1
    assert state.verify(connection) > 0
    connection.close()


def test_applied_state_survives_reopening(tmp_path: Path) -> None:
    """Reopening the state restores its metadata, rows and digest."""
    driver = filled(tmp_path / "state.db")
    before, rows = state.load(driver.connection), driver.rows()
    driver.reopen()
    assert state.load(driver.connection) == before
    assert driver.rows() == rows
    assert driver.machine.digest == before.digest


def test_other_databases_of_the_process_keep_their_vfs(tmp_path: Path) -> None:
    """The checksum VFS does not become the default, since `raft.db` has its own checksums."""
    state.open_state(tmp_path / "state.db").close()
    other = apsw.Connection(str(tmp_path / "raft.db"))
    assert other.vfsname("main") == apsw.vfs_names()[0] != state.CHECKSUMS
    other.close()


@pytest.mark.slow
def test_flipped_bit_anywhere_is_detected(tmp_path: Path) -> None:
    """Opening or verifying detects a flipped bit in any page or header byte."""
    good = closed(tmp_path / "good.db")
    path = tmp_path / "state.db"
    offsets = [
        *range(100),
        *(start + 7 * (start // PAGE) % PAGE for start in range(0, len(good), PAGE)),
    ]
    offsets += [start + PAGE - 1 for start in range(0, len(good), PAGE)]  # the checksum itself
    for offset in offsets:
        bad = bytearray(good)
        bad[offset] ^= 1 << offset % 8
        path.write_bytes(bad)
        with pytest.raises(CorruptState, match="repairs its state"):
            verified(path)


@pytest.mark.parametrize("bit", range(8))
def test_checksums_cannot_be_turned_off_by_a_flipped_byte(tmp_path: Path, bit: int) -> None:
    """Opening alone detects a flipped bit in the header byte that enables page checksums."""
    path = tmp_path / "state.db"
    bad = bytearray(closed(path, keys=3))
    bad[20] ^= 1 << bit
    path.write_bytes(bad)
    with pytest.raises(CorruptState):
        state.open_state(path)


def verified(path: Path) -> None:
    """Open a state and verify all of it."""
    connection = state.open_state(path)
    try:
        state.verify(connection)
    finally:
        connection.close()


def test_reading_a_corrupt_page_is_an_error(tmp_path: Path) -> None:
    """Range reads, counts and `apply` all raise `CorruptState` on a corrupt page."""
    path = tmp_path / "state.db"
    good = closed(path)
    offset = good.index(b"key/0123")
    path.write_bytes(good[:offset] + b"K" + good[offset + 1 :])
    connection = state.open_state(path)
    with pytest.raises(CorruptState, match="checksum"):
        kv_table.range_(connection, "key/", "key0")
    with pytest.raises(CorruptState):
        kv_table.count(connection, "key/", "key0")
    machine = Machine(connection)
    driver = Driver()
    driver.machine = machine
    with pytest.raises(CorruptState):
        driver.do("txn", [], [["range", "key/", "key0"]])
    with pytest.raises(AssertionError):
        driver.do("put", "a", b"")
    connection.close()


def test_the_pages_of_a_large_value_are_checked(tmp_path: Path) -> None:
    """Checksums also cover the overflow pages that hold the middle of a large value."""
    path = tmp_path / "state.db"
    good = closed(path)
    content = bytes(range(256)) * 4
    offsets = [at for at in range(0, len(good), PAGE) if content in good[at : at + PAGE]]
    assert len(offsets) >= 40, "the value is there twice: in its row and in its event"
    corrupt = 0
    for offset in offsets[::4]:
        path.write_bytes(
            good[: offset + 900] + bytes([good[offset + 900] ^ 1]) + good[offset + 901 :]
        )
        connection = state.open_state(path)
        try:
            kv_table.get(connection, "large")
        except CorruptState:
            corrupt += 1
        connection.close()
    assert 0 < corrupt < len(offsets[::4]), "those of the row; those of the event were not read"


@pytest.mark.parametrize("cut", [1, 50, 100, PAGE - 1, PAGE, 5 * PAGE, -PAGE, -1])
def test_a_truncated_file_is_corrupt(tmp_path: Path, cut: int) -> None:
    """A state file that is truncated at any of several offsets is reported as corrupt."""
    path = tmp_path / "state.db"
    path.write_bytes(closed(tmp_path / "good.db")[:cut])
    with pytest.raises(CorruptState):
        verified(path)


@pytest.mark.parametrize("content", [b"hello", b"x" * 5000, bytes(4096)])
def test_non_database_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    """A file that is not a database is rejected and left unchanged."""
    path = tmp_path / "state.db"
    path.write_bytes(content)
    with pytest.raises(CorruptState):
        state.open_state(path)
    assert path.read_bytes() == content


def test_foreign_database_is_rejected(tmp_path: Path) -> None:
    """A valid SQLite database of another application is rejected."""
    path = tmp_path / "state.db"
    state.open_state(path).close()
    connection = apsw.Connection(str(path), vfs=state.CHECKSUMS)
    connection.pragma("application_id", 7)
    connection.close()
    with pytest.raises(CorruptState, match="not a Tremula state database"):
        state.open_state(path)


def test_state_from_a_newer_release_is_unsupported(tmp_path: Path) -> None:
    """A state from a newer release fails with advice to upgrade, not to discard it."""
    path = tmp_path / "state.db"
    connection = state.open_state(path)
    connection.pragma("user_version", state.FORMAT + 1)
    connection.close()
    with pytest.raises(UnsupportedState, match="upgrade this node"):
        state.open_state(path)


@pytest.mark.parametrize("older", OLDER)
def test_state_from_before_the_first_release_is_unsupported(tmp_path: Path, older: str) -> None:
    """A state from before the first release is rejected with advice on keeping its data."""
    driver = Driver(tmp_path / "state.db")
    driver.do("session.open")
    driver.connection.execute(older)
    driver.connection.close()
    with pytest.raises(UnsupportedState, match="was written before the first release"):
        state.open_state(tmp_path / "state.db")


def test_version_1_state_is_upgraded_on_open(tmp_path: Path) -> None:
    """Opening rebuilds the topic table if an old state's node was killed before recording its
    version."""
    driver = Driver(tmp_path / "state.db")
    revisions = [driver.do("publish", topic, None, b"") for topic in ("a", "b", "a")]
    rows = driver.rows()
    driver.connection.execute("UPDATE entry_format SET version = 1")
    driver.connection.execute("DELETE FROM topic_tails")
    driver.reopen()
    assert driver.machine.entry_version == VERSION_MIN
    assert driver.rows() == {**rows, "entry_format": [(0, VERSION_MIN)]}
    assert driver.machine.topics("", 5) == ([("a", revisions[2]), ("b", revisions[1])], False)


def test_missing_tables_are_created_on_open(tmp_path: Path) -> None:
    """Opening creates tables and indexes that were added later, and leaves a complete file
    unchanged."""
    path = tmp_path / "state.db"
    connection = state.open_state(path)
    names = "SELECT name FROM sqlite_schema WHERE name NOT LIKE 'sqlite_%' ORDER BY name"
    complete = connection.execute(names).fetchall()
    for table in ("hooks", "hook_state"):
        connection.execute(f"DROP TABLE {table}")
    connection.execute("DROP INDEX hook_nodes_by_name")
    connection.close()
    connection = state.open_state(path)
    assert connection.execute(names).fetchall() == complete
    assert connection.execute("SELECT changes FROM hook_state").get == 0
    connection.close()
    original = path.read_bytes()
    state.open_state(path).close()
    assert path.read_bytes() == original, "a complete one is not written to"


def test_state_behind_its_last_checkpoint_is_corrupt(tmp_path: Path) -> None:
    """A state is corrupt if it is behind the index that a completed checkpoint made durable."""
    path = tmp_path / "state.db"
    driver = filled(path)
    index = driver.machine.applied_index
    driver.connection.close()
    state.open_state(path, applied_index_min=index).close()
    with pytest.raises(CorruptState, match=f"{index + 1} was on disk"):
        state.open_state(path, applied_index_min=index + 1)


def test_a_log_that_does_not_end_at_the_revision_is_corrupt(tmp_path: Path) -> None:
    """Opening detects an event log that does not end at the state's revision."""
    path = tmp_path / "state.db"
    driver = filled(path)
    driver.connection.execute("DELETE FROM event_batches WHERE first_revision = 301")
    driver.connection.close()
    with pytest.raises(CorruptState, match="the log ends at 300"):
        state.open_state(path)


def test_checkpointed_data_survives_without_the_wal(tmp_path: Path) -> None:
    """Everything that a checkpoint reports as durable survives the loss of the WAL file."""
    path = tmp_path / "state.db"
    driver = filled(path)
    index = state.checkpoint(driver.connection).applied_index
    driver.do("put", "later", b"")
    alone = tmp_path / "alone.db"
    shutil.copy(path, alone)
    copy = state.open_state(alone)
    assert state.load(copy).applied_index == index == driver.machine.applied_index - 1
    assert state.verify(copy) == alone.stat().st_size // PAGE
    copy.close()
    driver.connection.close()


def test_checkpoint_reports_when_it_is_incomplete(tmp_path: Path) -> None:
    """A checkpoint reports that it is incomplete while a reader holds an older snapshot."""
    path = tmp_path / "state.db"
    driver = filled(path)
    reader = state.connect(path)
    reader.execute("BEGIN")
    reader.execute("SELECT * FROM meta").fetchall()
    driver.do("put", "later", b"")
    found = state.checkpoint(driver.connection)
    assert found.applied_index is None
    assert found.moved_pages < found.wal_pages
    reader.execute("COMMIT")
    assert state.checkpoint(driver.connection).applied_index == driver.machine.applied_index
    assert state.checkpoint(reader).applied_index == driver.machine.applied_index
    reader.close()
    driver.connection.close()


def test_incremental_backup_includes_concurrent_writes(tmp_path: Path) -> None:
    """An incremental backup on the machine's connection includes entries applied between steps."""
    driver = filled(tmp_path / "state.db")
    copy = state.Backup(driver.connection, tmp_path / "copy.db")
    steps = 0
    while not copy.step(10):
        driver.do("put", f"key/{steps:04}", b"changed")
        driver.do("put", f"new/{steps:04}", b"y" * 500)
        steps += 1
    assert steps > 5
    assert copy._backup.remaining == 0
    copy.close()
    check_copy(tmp_path / "copy.db", driver)
    driver.connection.close()


def test_backup_works_on_a_separate_connection(tmp_path: Path) -> None:
    """A one-step backup on its own connection, as in a thread, includes data still in the WAL."""
    driver = filled(tmp_path / "state.db")
    connection = state.connect(tmp_path / "state.db")
    state.backup(connection, tmp_path / "copy.db")
    connection.close()
    check_copy(tmp_path / "copy.db", driver)
    driver.connection.close()


@pytest.mark.slow
def test_backup_larger_than_the_cache_is_valid(tmp_path: Path) -> None:
    """A backup larger than the cache has checksums even on pages written before the first page."""
    driver = filled(tmp_path / "state.db")
    for number in range(5):
        driver.do("put", f"huge/{number}", bytes(VALUE_BYTES_MAX))
    state.backup(driver.connection, tmp_path / "copy.db")
    check_copy(tmp_path / "copy.db", driver)
    driver.connection.close()


def check_copy(path: Path, driver: Driver) -> None:
    """Assert that a backup is valid, equals the original and applies the next entry identically."""
    connection = state.open_state(path)
    assert state.verify(connection) > 0
    assert dump(connection) == driver.rows()
    other = Machine(connection)
    driver.do("put", "next", b"")
    other.apply(*driver.entries[-1])
    assert other.digest == driver.machine.digest
    connection.close()


def test_a_full_disk_stops_the_machine(tmp_path: Path) -> None:
    """A full disk raises `StorageFailed` with the cause and leaves the applied state intact."""
    path = tmp_path / "state.db"
    driver = filled(path)
    pages = int(driver.connection.pragma("page_count"))
    driver.connection.pragma("max_page_count", pages + 5)
    before = driver.rows()
    with pytest.raises(StorageFailed, match="full"):
        driver.do("put", "huge", bytes(VALUE_BYTES_MAX))
    with pytest.raises(StorageFailed, match="full"):  # later calls report the same cause
        driver.do("put", "small", b"")
    driver.connection.exec_trace = None  # a failed machine refuses queries
    assert driver.rows() == before
    driver.reopen()
    assert driver.rows() == before
    assert state.verify(driver.connection) > 0


def test_crash_during_creation_is_rolled_back(tmp_path: Path) -> None:
    """A crash during creation is rolled back, and the state is created again."""
    creating = state.connect(tmp_path / "creating.db")
    creating.execute("BEGIN")
    creating.execute("CREATE TABLE half(made)")
    creating.cache_flush()
    for suffix in ("", "-journal"):
        shutil.copy(tmp_path / f"creating.db{suffix}", tmp_path / f"state.db{suffix}")
    creating.close(True)
    assert (tmp_path / "state.db").stat().st_size > 0
    connection = state.open_state(tmp_path / "state.db")
    assert state.load(connection).applied_index == 1
    assert not connection.table_exists("main", "half")
    assert state.verify(connection) > 0
    connection.close()


def test_in_memory_state_supports_checkpoint_and_verify() -> None:
    """An in-memory state, used by tests and embedded nodes, supports checkpoint and verify."""
    driver = Driver()
    driver.do("put", "a", b"1")
    assert state.checkpoint(driver.connection).applied_index == driver.machine.applied_index
    assert state.verify(driver.connection) == 0


def test_in_memory_state_can_be_backed_up_to_a_file(tmp_path: Path) -> None:
    """A backup of an in-memory state is a regular state file with page checksums."""
    driver = Driver()
    driver.do("put", "a", b"1")
    state.backup(driver.connection, tmp_path / "copy.db")
    check_copy(tmp_path / "copy.db", driver)


def test_unopenable_path_is_not_reported_as_corruption(tmp_path: Path) -> None:
    """A path that cannot be opened raises `StorageFailed`, since restoring from peers cannot fix
    it."""
    with pytest.raises(StorageFailed):
        state.open_state(tmp_path)


def test_damage_is_found_among_the_errors_of_several_tasks() -> None:
    """SQLite's own error counts as damage, also inside a group. A full disk does not."""
    errors = [apsw.FullError("full"), ExceptionGroup("", [apsw.CorruptError("malformed")])]
    damage = find_damage(ExceptionGroup("", errors), "state.db")
    assert damage is not None
    assert (damage.path, damage.detail) == ("state.db", "malformed")
    assert find_damage(errors[0], "state.db") is None
