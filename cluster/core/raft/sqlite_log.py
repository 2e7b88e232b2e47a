"""`raft.db`: the Raft log and (term, vote) in SQLite.

Each entry's checksum is chained to its predecessor's, so that a flipped byte, a gap or a foreign
tail is detected on open. The term, the vote and the base index have a checksum too. wal_tail.py
detects transactions that SQLite dropped from the end.
"""

import os
import struct
import threading
import zlib
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import msgpack

from cluster.core.raft.log import (
    LOCKED,
    Change,
    CorruptLog,
    LogEntry,
    LogStore,
    MetaValue,
    StorageFailed,
)
from cluster.core.raft.wal_format import FRAME_HEADER_BYTES
from cluster.core.raft.wal_tail import check_tail
from cluster.core.system.private_files import create_private_database, open_private

FORMAT = 1
BUSY_MS = 5_000  # a program that inspects a stopped node's file may be about to close it
CHECKPOINT_PAGES = 1000  # a checkpoint every few MiB delays its commit only a little
_HEADER = struct.Struct("<QQ")
_DISK_ERRORS = (
    apsw.FullError,
    apsw.IOError,
    apsw.CantOpenError,
    apsw.ReadOnlyError,
    apsw.PermissionsError,
    apsw.BusyError,
    OSError,
)


class _WalSize:
    """The pages in the WAL. A hook that referred to the log would keep it from being freed."""

    pages = 0

    def record(self, connection: apsw.Connection, database: str, pages: int) -> int:
        self.pages = pages
        return apsw.SQLITE_OK


class SqliteLog(LogStore):
    """`raft.db`. Only `_store` and the changes that it calls may run outside the event loop."""

    def __init__(self, connection: apsw.Connection, path: str) -> None:
        self._connection = connection
        self._cursor = connection.cursor()  # for writes; creating one each time is slower
        # Called with (durable term, last index) before a commit that shortens the log.
        self.on_truncate: Callable[[int, int], None] = lambda term, last: None
        # Called with the error of each failed checkpoint, and with None when one succeeds again.
        self.on_checkpoint: Callable[[str | None], None] = lambda error: None
        self._wal = _WalSize()
        self._checkpoint_at = CHECKPOINT_PAGES
        # This replaces SQLite's automatic checkpoints, which discard their errors.
        connection.set_wal_hook(self._wal.record)
        self._path = path
        self._meta = _read_meta(connection, path)
        base = int(self._meta["base"] or 0)
        entries: list[LogEntry] = []
        chain = int(self._meta["chain_before"] or 0)
        rows: Any = connection.execute(
            "SELECT idx, term, command, chain FROM entries WHERE idx >= ? ORDER BY idx", (base,)
        )
        for index, term, command, stored in rows:
            expected = entries[-1].index + 1 if entries else base
            if index != expected:
                raise CorruptLog(path, f"entries {expected} to {index - 1} are missing")
            chain = _chain(chain, index, term, command)
            if chain != stored:
                raise CorruptLog(path, f"the checksum of entry {index} does not fit")
            entries.append(LogEntry(command, index, term))
        if not entries:
            raise CorruptLog(path, "it has no entry at all")
        vote = self._meta["voted_for"]
        super().__init__(entries, int(self._meta["term"] or 0), None if vote is None else str(vote))
        self._storing = threading.Lock()
        # These describe the file, so only a commit changes them:
        self._stored_meta = dict(self._meta)
        self._chain = chain
        self._first_row: int = connection.execute("SELECT min(idx) FROM entries").get
        self._failure: str | None = None  # of the first write that failed

    @classmethod
    def create(cls, path: Path) -> None:
        """Create a log with the common first entry (index 1, term 0) and no vote.

        Raises StorageFailed.
        """
        try:
            connection = _connect(path)
            try:
                _initialize(connection)
                _keep_write_ahead_file(connection, False)
            finally:
                connection.close()
        except apsw.Error as error:
            raise StorageFailed(str(path), str(error) or type(error).__name__) from error

    @classmethod
    def open(cls, path: Path) -> SqliteLog:
        """Open and verify the log. Raises CorruptLog, or StorageFailed if it cannot be read."""
        connection: apsw.Connection | None = None
        try:
            connection = _connect(path)
            recovered, _ = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
            check_tail(path, recovered)
            log = cls(connection, str(path))
            # A killed process may have left unsynced data and a partial transaction. Make the
            # former durable, and keep later transactions from mixing with the latter.
            connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            _keep_write_ahead_file(connection, False)
            return log
        except Exception as error:
            if connection is not None:
                connection.close(True)
            if isinstance(error, apsw.BusyError):
                raise StorageFailed(str(path), LOCKED) from error
            if isinstance(error, _DISK_ERRORS) and not _is_damage(error):
                raise StorageFailed(str(path), str(error)) from error
            if isinstance(error, apsw.Error | KeyError | TypeError | ValueError):
                raise CorruptLog(str(path), _describe(error)) from error
            raise

    def preallocate(self) -> None:
        """Extend the WAL with zeros, which SQLite ignores, as far as the disk has space.

        A sync of a file that grows must also write the file system's journal, and takes up to four
        times as long. `posix_fallocate` does not avoid that.
        """
        frame = bytes(FRAME_HEADER_BYTES + self._connection.pragma("page_size"))
        path = self._connection.filename_wal
        with suppress(OSError), open(path, "ab", buffering=0, opener=open_private) as wal:
            while wal.tell() < CHECKPOINT_PAGES * len(frame):
                wal.write(frame)  # after larger writes, Linux would cache and sync larger units
            os.fsync(wal)

    def set_meta(self, name: str, value: MetaValue) -> None:
        """Store a small value in the same transaction as the log."""
        self._meta[name] = value
        self._change(partial(self._store_meta, name, value))

    def get_meta(self, name: str) -> MetaValue:
        return self._meta.get(name)

    def append(self, entry: LogEntry) -> None:
        self._add(entry)
        self._change(partial(self._insert, entry))

    def truncate(self, index: int) -> None:
        self.finish_commit()
        self._cut_from(index)
        self.on_truncate(self.persisted_term, self.persisted_index)
        self._change(partial(self._delete_from, index))

    def compact(self, index: int) -> None:
        """Make `index` the base. `sweep` deletes the older rows in slices, to avoid a stall."""
        if index != self.first.index:
            self._cut_to(index)
            self._change(lambda: self._store_meta("chain_before", self._chain_at(index - 1)))
            self.set_meta("base", index)

    def sweep(self, rows_max: int, bytes_max: int = 1 << 20) -> bool:
        """Have the next commit delete some rows below the base. Return False if there are none."""
        if self._first_row >= self.first.index:
            return False
        self._change(partial(self._delete_before, self.first.index, rows_max, bytes_max))
        return True

    def scrub(self) -> None:
        """Rewrite the file from its rows and empty the WAL, so that neither has deleted entries.

        It blocks for as long as writing the whole log takes, so compact and sweep it first.
        """
        assert not self.dirty, "the deletions must be in the file"
        self.finish_commit()
        self._write("PRAGMA temp_store = MEMORY; VACUUM", ())
        try:
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.Error as error:
            raise StorageFailed(self._path, _explain(error)) from error

    def reset(self, base: LogEntry) -> None:
        self.finish_commit()
        if base.index < self.last.index:
            self.on_truncate(self.persisted_term, min(base.index, self.persisted_index))
        self._restart_at(base)
        self._change(partial(self._replace_all, base))
        self.set_meta("chain_before", 0)
        self.set_meta("base", base.index)

    def set_term(self, term: int, voted_for: str | None) -> None:
        self.term = term
        self.voted_for = voted_for
        self.term_dirty = True
        self.set_meta("term", term)
        self.set_meta("voted_for", voted_for)

    def _store(self, changes: list[Change]) -> None:
        with self._storing:
            if not changes:
                return
            if len(changes) == 1:
                changes[0]()  # it has one statement, which is its own transaction
            else:
                self._write("BEGIN IMMEDIATE", ())
                for change in changes:
                    change()
                self._write("COMMIT", ())
            changes.clear()
            if self._wal.pages >= self._checkpoint_at:
                self._checkpoint()

    def _checkpoint(self) -> None:
        """Move the WAL into the database. After a failure the WAL still has everything, so the
        node continues, and tries again when the WAL has grown as much again."""
        try:
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.Error as error:
            self._checkpoint_at = self._wal.pages + CHECKPOINT_PAGES
            self.on_checkpoint(str(error))
            return
        if self._checkpoint_at != CHECKPOINT_PAGES:
            self._checkpoint_at = CHECKPOINT_PAGES
            self.on_checkpoint(None)

    def close(self) -> None:
        """Raises StorageFailed if the last checkpoint fails."""
        has_frames, self._wal.pages = self._wal.pages > 0, 0
        try:
            with closing(self._connection):  # which would checkpoint too, and discard the error
                if has_frames and self._failure is None:
                    self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.Error as error:
            raise StorageFailed(self._path, _explain(error)) from error

    def _store_meta(self, name: str, value: MetaValue) -> None:
        self._stored_meta[name] = value
        self._write(_SET_META, (name, value, _meta_checksum(self._stored_meta)))

    def _insert(self, entry: LogEntry) -> None:
        command, index, term = entry
        self._chain = _chain(self._chain, index, term, command)
        self._write(_INSERT, (index, term, command, self._chain))

    def _delete_from(self, index: int) -> None:
        self._write("DELETE FROM entries WHERE idx >= ?", (index,))
        self._chain = self._chain_at(index - 1)

    def _delete_before(self, base: int, rows_max: int, bytes_max: int) -> None:
        rows = self._read(
            "SELECT idx, length(command) FROM entries WHERE idx < ? ORDER BY idx LIMIT ?",
            (base, rows_max),
        )
        until, size = 0, 0
        for index, length in rows:
            size += length
            if until and size > bytes_max:
                break
            until = index + 1
        self._write("DELETE FROM entries WHERE idx < ?", (until,))
        self._first_row = until or base

    def _replace_all(self, base: LogEntry) -> None:
        self._write("DELETE FROM entries", ())
        self._chain = 0
        self._first_row = base.index
        self._insert(base)

    def _chain_at(self, index: int) -> int:
        rows = self._read("SELECT chain FROM entries WHERE idx = ?", (index,))
        assert rows, "an entry of the log, or the one before its base, is on the disk"
        return int(rows[0][0])

    def _read(self, query: str, bindings: tuple[int, ...]) -> list[Any]:
        """Run a query of a commit."""
        try:
            return self._connection.execute(query, bindings).fetchall()
        except apsw.Error as error:
            self._failure = _explain(error)
            raise StorageFailed(self._path, self._failure) from error

    def _write(self, statement: str, bindings: tuple[bytes | MetaValue, ...]) -> None:
        # A failure may have ended the transaction, so a later statement would commit on its own.
        if self._failure is not None:
            raise StorageFailed(self._path, self._failure)
        try:
            self._cursor.execute(statement, bindings)
        except apsw.Error as error:
            self._failure = _explain(error)
            raise StorageFailed(self._path, self._failure) from error


_INSERT = "INSERT INTO entries VALUES(?, ?, ?, ?)"
_SET_META = "INSERT OR REPLACE INTO meta VALUES(?, ?), ('check', ?)"


def _is_truncated(error: Exception) -> bool:
    """SQLite reports a large entry that lies past the end of the file as an I/O error."""
    return getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHORT_READ


def _is_damage(error: Exception) -> bool:
    return isinstance(error, apsw.CorruptError | apsw.NotADBError) or _is_truncated(error)


def _describe(error: Exception) -> str:
    return "it is truncated" if _is_truncated(error) else str(error) or type(error).__name__


def _explain(error: apsw.Error) -> str:
    """Name the remedy for damage: a restart does not find it in the rows below the base."""
    if _is_damage(error):
        return f"it is corrupt: {_describe(error)}. Follow docs/runbooks/replace-node.md"
    return str(error)


def _read_meta(connection: apsw.Connection, path: str) -> dict[str, MetaValue]:
    rows: Any = connection.execute("SELECT name, value FROM meta")
    meta: dict[str, MetaValue] = {str(name): value for name, value in rows}
    check = meta.pop("check", None)
    if meta.get("format") != FORMAT:
        raise CorruptLog(path, f"format {meta.get('format')!r}, this version reads {FORMAT}")
    if check != _meta_checksum(meta):
        raise CorruptLog(path, "the checksum of its term, vote and base does not fit")
    return meta


def _meta_checksum(meta: dict[str, MetaValue]) -> int:
    return zlib.crc32(msgpack.packb(sorted(meta.items())))


def _connect(path: Path) -> apsw.Connection:
    create_private_database(path)
    connection = apsw.Connection(str(path))
    connection.set_busy_timeout(BUSY_MS)
    # Keep the WAL until the log is verified, so that the next start rejects a bad log too.
    _keep_write_ahead_file(connection, True)
    connection.pragma("locking_mode", "EXCLUSIVE")
    connection.pragma("journal_mode", "WAL")
    connection.pragma("synchronous", "FULL")
    connection.pragma("journal_size_limit", 16 << 20)
    return connection


def _initialize(connection: apsw.Connection) -> None:
    first = LogEntry(b"\x01", 1, 0)
    meta: dict[str, MetaValue] = {
        "format": FORMAT, "term": 0, "voted_for": None, "base": 1, "chain_before": 0,
    }  # fmt: skip
    with connection:
        connection.execute(
            "CREATE TABLE entries(idx INTEGER PRIMARY KEY, term INTEGER NOT NULL,"
            " command BLOB NOT NULL, chain INTEGER NOT NULL)"
        )
        connection.execute("CREATE TABLE meta(name TEXT PRIMARY KEY, value) WITHOUT ROWID")
        connection.executemany(
            "INSERT INTO meta VALUES(?, ?)", [*meta.items(), ("check", _meta_checksum(meta))]
        )
        connection.execute(
            _INSERT, (first.index, first.term, first.command, _chain(0, 1, 0, first.command))
        )


def _keep_write_ahead_file(connection: apsw.Connection, keep: bool) -> None:
    """Set whether closing keeps the WAL, or checkpoints and deletes it."""
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, int(keep))


def _chain(previous: int, index: int, term: int, command: bytes) -> int:
    return zlib.crc32(command, zlib.crc32(_HEADER.pack(index, term), previous))
