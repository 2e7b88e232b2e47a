"""The `raft.db` file: corruption detection, sweeping and disk errors."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from cluster.core.machine import state
from cluster.core.raft import sqlite_log
from cluster.core.raft.log import CorruptLog, LogEntry, StorageFailed
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DataDir, DataDirError
from tests.cluster.core.raft.log.log_disks import Content, SqliteDisk, content, fill
from tests.harness.faults.file_size import file_size_limit

ENTRIES = 120
FLIP_POSITIONS = 150
"""The number of positions to flip, since all would take minutes.

An odd step varies page offsets.
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Create a closed log with some entries."""
    path = tmp_path / "raft.db"
    SqliteLog.create(path)
    log = SqliteLog.open(path)
    fill(log, 2, 20)
    log.set_term(3, "b")
    log.commit()
    log.close()
    return path


def tamper(path: Path, statement: str) -> None:
    """Modify the database directly, bypassing the log."""
    connection = apsw.Connection(str(path))
    connection.execute(statement)
    connection.close()


@pytest.mark.parametrize(
    ("statement", "detail"),
    [
        ("DELETE FROM entries WHERE idx BETWEEN 5 AND 7", "entries 5 to 7 are missing"),
        ("DELETE FROM entries WHERE idx = 1", "entries 1 to 1 are missing"),
        ("DELETE FROM entries", "no entry at all"),
        ("UPDATE entries SET term = 2 WHERE idx = 9", "entry 9 does not fit"),
        ("UPDATE entries SET command = x'00' WHERE idx = 9", "entry 9 does not fit"),
        ("UPDATE entries SET command = 'text' WHERE idx = 9", "bytes-like"),
        ("UPDATE entries SET chain = chain + 1 WHERE idx = 20", "entry 20 does not fit"),
        ("UPDATE meta SET value = 2 WHERE name = 'term'", "term, vote and base does not fit"),
        ("UPDATE meta SET value = 'a' WHERE name = 'voted_for'", "term, vote and base"),
        ("UPDATE meta SET value = 5 WHERE name = 'base'", "term, vote and base"),
        ("DELETE FROM meta WHERE name = 'check'", "term, vote and base"),
        ("UPDATE meta SET value = 99 WHERE name = 'format'", "format 99, this version reads 1"),
        ("DROP TABLE meta", "no such table"),
    ],
)
def test_a_corrupt_log_is_rejected(path: Path, statement: str, detail: str) -> None:
    """A gap, a changed entry or changed metadata raises `CorruptLog` with the details."""
    tamper(path, statement)
    with pytest.raises(CorruptLog, match=detail):
        SqliteLog.open(path)


def test_a_foreign_tail_is_refused(path: Path, tmp_path: Path) -> None:
    """Valid entries from another log with the right indexes fail the checksum chain."""
    other = SqliteDisk(tmp_path)
    fill(other.log, 2, 20, term=2)
    other.log.commit()
    other.close()
    connection = apsw.Connection(str(path))
    connection.execute("ATTACH ? AS other", (str(other.path),))
    connection.execute("REPLACE INTO main.entries SELECT * FROM other.entries WHERE idx >= 15")
    connection.close()
    with pytest.raises(CorruptLog, match="entry 15 does not fit"):
        SqliteLog.open(path)


@pytest.mark.parametrize("data", [b"", b"SQLite format 3\0", b"nothing of ours " * 500])
def test_a_file_that_is_not_a_log_is_rejected(tmp_path: Path, data: bytes) -> None:
    """Opening a file that is not a Raft log raises `CorruptLog` instead of overwriting it."""
    path = tmp_path / "raft.db"
    path.write_bytes(data)
    with pytest.raises(CorruptLog):
        SqliteLog.open(path)


def test_a_missing_folder_is_a_storage_failure(tmp_path: Path) -> None:
    """A missing folder is a storage failure, not corruption, because it may just be unmounted."""
    with pytest.raises(StorageFailed):
        SqliteLog.open(tmp_path / "gone" / "raft.db")


# --- a flipped byte anywhere ---


def member_directory(folder: Path) -> tuple[Path, Content]:
    """Create a data directory with a state, a log of several pages and an up-to-date mark."""
    directory = DataDir.open(folder, "a", lambda: "uid")
    directory.join("cluster", [["a", "uid", "a:1", "voter"]])
    state.open_state(directory.state_path).close()
    log = SqliteLog.open(directory.log_path)
    for index in range(2, ENTRIES):
        log.append(LogEntry(bytes([index]) * 150, index, 1))
        if index % 30 == 0:
            log.set_term(index // 30, "b")
            log.commit()
    log.commit()
    marker = directory.marker()
    marker.write(log.term, log.persisted_index)
    marker.close()
    expected = content(log)
    shutil.copytree(folder, folder.with_name("crashed"))  # includes the write-ahead log
    log.close()
    directory.close()
    return folder, expected


def recovered_log(folder: Path) -> Content | None:
    """Return the log that a node starting on `folder` would use, or None if it distrusts it."""
    try:
        directory = DataDir.open(folder, "a", lambda: "another")
    except DataDirError:
        return None
    try:
        if directory.lost_data is not None:
            return None
        log = SqliteLog.open(directory.log_path)
        try:
            return content(log)
        finally:
            log.close()
    finally:
        directory.close()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["raft.db", "raft.db-wal"])
def test_a_flipped_byte_is_noticed_or_harmless(tmp_path: Path, name: str) -> None:
    """After a byte flip in either file, a node reads its whole log or detects the damage."""
    folder, expected = member_directory(tmp_path / "data")
    source = folder if name == "raft.db" else folder.with_name("crashed")
    assert recovered_copy(source, tmp_path / "whole") == expected
    data = (source / name).read_bytes()
    positions = {*range(0, 100, 9), *range(0, len(data), len(data) // FLIP_POSITIONS | 1)}
    noticed = 0
    for position in positions:
        copy = tmp_path / "flipped"
        shutil.copytree(source, copy)
        with (copy / name).open("r+b") as file:
            file.seek(position)
            file.write(bytes([data[position] ^ 0xFF]))
        found = recovered_log(copy)
        assert found in (None, expected), f"byte {position} of {name}"
        noticed += found is None
        shutil.rmtree(copy)
    assert noticed > len(positions) / 3


def recovered_copy(source: Path, copy: Path) -> Content | None:
    shutil.copytree(source, copy)
    return recovered_log(copy)


@pytest.mark.parametrize("kept", [0, 1, 3, 7])
def test_a_truncated_file_is_detected(tmp_path: Path, kept: int) -> None:
    """Truncation of the database or its write-ahead log is detected, at or within a page."""
    folder, _ = member_directory(tmp_path / "data")
    for source, name in ((folder, "raft.db"), (folder.with_name("crashed"), "raft.db-wal")):
        size = (source / name).stat().st_size
        for cut in (size * kept // 8, size * kept // 8 // 4096 * 4096):
            copy = tmp_path / f"{name}-{cut}"
            shutil.copytree(source, copy, dirs_exist_ok=True)
            with (copy / name).open("r+b") as file:
                file.truncate(cut)
            assert recovered_log(copy) is None


# --- sweeping ---


def rows(log: SqliteLog, path: Path) -> int:
    """Count the entries stored in the file, including those below the base."""
    log.commit()
    copy = path.with_name("looked-at")
    for suffix in ("", "-wal"):
        if path.with_name(path.name + suffix).exists():
            shutil.copy(path.with_name(path.name + suffix), copy.with_name(copy.name + suffix))
    connection = apsw.Connection(str(copy))
    count = connection.execute("SELECT count(*) FROM entries").get
    connection.close()
    assert isinstance(count, int)
    return count


def test_a_truncated_large_entry_is_no_disk_error(tmp_path: Path) -> None:
    """Only a corrupt log gets the advice to replace its node. The WAL has the former size."""
    path = tmp_path / "raft.db"
    SqliteLog.create(path)
    with closing(SqliteLog.open(path)) as log:
        log.append(LogEntry(bytes(50_000), 2, 1))
        log.commit()
    killed = tmp_path / "killed"
    with closing(SqliteLog.open(path)) as log:
        log.append(LogEntry(bytes(50_000), 3, 1))
        log.commit()
        shutil.copytree(tmp_path, killed)
    os.truncate(killed / "raft.db", 30_000)
    with pytest.raises(CorruptLog, match="it is truncated"):
        SqliteLog.open(killed / "raft.db")


def test_damage_below_the_base_names_the_runbook(tmp_path: Path) -> None:
    """A start does not read those rows, so each one would end at the next sweep."""
    path = tmp_path / "raft.db"
    SqliteLog.create(path)
    with closing(SqliteLog.open(path)) as log:
        for index in range(2, 60):
            log.append(LogEntry(f"entry {index:03}".encode() * 100, index, 1))
        log.compact(50)
        log.commit()
    with path.open("r+b") as file:
        file.seek(file.read().index(b"entry 020") // 4096 * 4096)
        file.write(bytes(4096))
    with closing(SqliteLog.open(path)) as log:
        log.sweep(100)
        with pytest.raises(StorageFailed, match=r"it is corrupt.*runbooks/replace-node"):
            log.commit()


def test_an_unfinished_sweep_resumes_after_a_restart(tmp_path: Path) -> None:
    """Rows below the base are not part of the log, and the next process deletes them."""
    disk = SqliteDisk(tmp_path)
    fill(disk.log, 2, 30)
    disk.log.compact(25)
    assert disk.log.sweep(10)
    assert rows(disk.log, disk.path) == 20
    expected = content(disk.log)

    log = disk.lose_power()
    assert content(log) == expected
    assert log.first.index == 25
    assert log.sweep(10)
    assert log.sweep(10)
    assert rows(log, disk.path) == 6
    assert not log.sweep(10)
    assert content(disk.lose_power()) == expected
    disk.close()


def test_a_sweep_is_bounded_in_bytes(tmp_path: Path) -> None:
    """A sweep deletes large rows one at a time, so that a tick stays short."""
    disk = SqliteDisk(tmp_path)
    for index in range(2, 8):
        disk.log.append(LogEntry(bytes(1000), index, 1))
    disk.log.compact(7)
    assert disk.log.sweep(100, bytes_max=1500)
    assert rows(disk.log, disk.path) == 5
    assert disk.log.sweep(100, bytes_max=10)
    assert rows(disk.log, disk.path) == 4
    disk.close()


def test_on_shorter_is_called_before_the_log_shrinks(tmp_path: Path) -> None:
    """`on_truncate` is called before the log shrinks, with the durable term and not the pending
    one."""
    disk = SqliteDisk(tmp_path)
    log = disk.log
    calls: list[tuple[int, int]] = []
    log.on_truncate = lambda term, last: calls.append((term, last))
    fill(log, 2, 9)
    log.set_term(1, None)
    log.commit()
    log.set_term(2, None)
    log.truncate(6)
    assert calls == [(1, 5)]
    log.commit()
    log.reset(LogEntry(b"", 3, 2))
    assert calls == [(1, 5), (2, 3)]
    log.reset(LogEntry(b"", 300, 2))
    assert len(calls) == 2
    disk.close()


# --- disk errors ---


def test_a_locked_log_is_not_reported_as_corrupt(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log locked by another program raises `StorageFailed`, and opens once it is released."""
    monkeypatch.setattr(sqlite_log, "BUSY_MS", 10)
    other_program = apsw.Connection(str(path))
    other_program.execute("SELECT count(*) FROM entries").fetchall()
    with pytest.raises(StorageFailed, match="another program keeps it locked"):
        SqliteLog.open(path)
    other_program.close()
    SqliteLog.open(path).close()


def test_a_full_disk_fails_the_commit(tmp_path: Path) -> None:
    """A commit on a full disk persists nothing and leaves earlier commits intact."""
    disk = SqliteDisk(tmp_path)
    fill(disk.log, 2, 5)
    disk.log.set_term(1, "a")
    disk.log.commit()
    before = content(disk.log)
    fill(disk.log, 6, 300)
    size = disk.path.with_name("raft.db-wal").stat().st_size
    with file_size_limit(size), pytest.raises(StorageFailed, match=r"raft\.db"):
        disk.log.commit()
    assert disk.log.persisted_index == 5
    assert content(disk.lose_power()) == before
    disk.close()


def test_a_failed_checkpoint_is_reported_and_loses_nothing(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write-ahead file is still small enough to grow, and the database is not."""
    monkeypatch.setattr(sqlite_log, "CHECKPOINT_PAGES", 10)
    log = SqliteLog.open(path)
    reports: list[str | None] = []
    log.on_checkpoint = reports.append

    def append(count: int) -> None:
        for _ in range(count):
            log.append(LogEntry(bytes(20_000), log.last.index + 1, log.last.term))
            log.commit()

    append(50)
    assert reports == []
    assert path.with_name("raft.db-wal").stat().st_size < 200_000
    with file_size_limit(path.stat().st_size):
        append(10)
    assert 1 < len(reports) < 10
    assert set(reports) == {"disk I/O error"}
    append(5)
    assert reports[-1] is None
    assert reports.count(None) == 1
    expected = content(log)
    log.close()
    log = SqliteLog.open(path)
    assert content(log) == expected
    log.close()


def test_a_database_that_may_not_grow_fails_the_commit(path: Path) -> None:
    """Reaching SQLite's page limit raises `StorageFailed`, like a full disk."""
    connection = apsw.Connection(str(path))
    connection.pragma("max_page_count", connection.pragma("page_count"))
    log = SqliteLog(connection, str(path))
    fill(log, 21, 2000)
    with pytest.raises(StorageFailed, match="full"):
        log.commit()
    log.close()


@pytest.mark.parametrize("count", [1, 3])
def test_a_failed_commit_is_not_followed_by_one_that_skips_its_entries(
    path: Path, count: int
) -> None:
    """One entry is written by a single statement, and several in a transaction."""
    log = SqliteLog.open(path)
    persisted = log.persisted_index
    log._connection.pragma("max_page_count", log._connection.pragma("page_count"))
    for _ in range(count):
        log.append(LogEntry(b"x" * 100_000, log.last.index + 1, log.last.term))
    for _ in range(2):
        with pytest.raises(StorageFailed):
            log.commit()
    assert log.persisted_index == persisted
    log.close()


def test_nothing_is_written_after_a_failed_commit(path: Path) -> None:
    """Other tasks run until the node has stopped."""
    log = SqliteLog.open(path)
    term = log.term
    log._connection.set_commit_hook(lambda: True)  # rolls back, like a failed fsync
    log.set_term(term + 1, "a")
    with pytest.raises(StorageFailed):
        log.commit()
    log._connection.set_commit_hook(None)
    log.set_meta("addresses", "[]")
    with pytest.raises(StorageFailed):
        log.commit()
    log.close()
    log = SqliteLog.open(path)
    assert (log.term, log.get_meta("addresses")) == (term, None)
    log.close()
