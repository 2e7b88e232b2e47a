"""`state.db`: open, verify, checkpoint and copy the replicated state.

The state is one SQLite database in WAL mode. Commits are not synced (`synchronous=NORMAL`): the
Raft log still has whatever a power loss destroys, because it is compacted only up to a completed
`checkpoint` or a sync of the write-ahead file. Every page has a checksum (the cksumvfs extension),
which is verified when the page is read from the file. verified_wal.py covers the pages in the
write-ahead file.

This module does not interpret rows; the state machine does.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
import apsw.sqlite_extra
import msgpack

from cluster.core.machine import idempotency, kv, kv_table, session_messages, sessions, verified_wal
from cluster.core.machine.access import quota_table, revocations, tickets
from cluster.core.machine.access import state as access_state
from cluster.core.machine.corruption import (
    CorruptState,
    UnreadablePage,
    UnsupportedState,
    storage_error,
    translate_errors,
)
from cluster.core.machine.dense_copy import copy_rows
from cluster.core.machine.key_history import history as key_history
from cluster.core.machine.operations import VERSION_MIN
from cluster.core.machine.plugins import plugins
from cluster.core.machine.released_tables import converting_tables
from cluster.core.system.private_files import create_private_database
from hooks import capture
from hooks.replicated import reports, settings
from pubsub import groups, history, log, retention_rules, wall_clock
from pubsub.publishing import delayed, message_ids, replies, topic_tails

FORMAT: Final = 2
APPLICATION_ID: Final = 0x5452454D  # "TREM": what `file` and SQLite's own tools show
CHECKSUMS: Final = "cksmvfs"
MEMORY: Final = ":memory:"

# Puts of 100 and 1000 bytes at random keys cost a tenth less than with 4096, and their checkpoints
# a quarter to a half. 1024 gains nothing more, and splits values of 1000 bytes.
PAGE_BYTES: Final = 2048
CACHE_BYTES: Final = 32 * 1024 * 1024
READER_CACHE_BYTES: Final = 2 * 1024 * 1024  # a scan or a copy reads most pages only once
WAL_FILE_BYTES_MAX: Final = 64 * 1024 * 1024  # a larger one is truncated after a checkpoint
SPARSE_SHARE: Final = 4  # if more than 1/n of the pages are free, a copy omits them
_COPY_STEP_PAGES: Final = 1024  # about 5 ms
_CHECKSUM_BYTES: Final = 8  # at the end of every page
_STATEMENTS: Final = 200  # cached prepared statements: more than the code has
_BUSY_MS: Final = 1_000  # locks between our own connections last microseconds
_POSITION: Final = verified_wal.Counter("meta", "applied_index")

_SCHEMA: Final = """
CREATE TABLE meta(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    applied_index INTEGER NOT NULL,
    applied_term INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    digest BLOB NOT NULL,
    wall_ms INTEGER NOT NULL,        -- the steady clock (pubsub/wall_clock.py)
    elapsed_ms INTEGER NOT NULL,
    next_client_id INTEGER NOT NULL,
    leader TEXT,
    leader_term INTEGER NOT NULL,
    cluster_id TEXT,
    members BLOB NOT NULL            -- msgpack [[name, uid, address, role], ...]
) STRICT;
-- Entry 1 of every log does nothing, and Raft counts it as applied from the start.
INSERT INTO meta VALUES(0, 1, 0, 0, zeroblob(32), 0, 0, 1, NULL, 0, NULL, x'90');
"""

_ENTRY_VERSION_SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS entry_format(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    version INTEGER NOT NULL         -- the highest entry version that was applied
) STRICT;
INSERT OR IGNORE INTO entry_format VALUES(0, {VERSION_MIN});
"""
_SCHEMAS: Final = (_SCHEMA, kv_table.SCHEMA, sessions.SCHEMA, log.SCHEMA)
_SCHEMAS_ADDED: Final = (
    _ENTRY_VERSION_SCHEMA,
    topic_tails.SCHEMA,
    message_ids.SCHEMA,
    delayed.SCHEMA,
    groups.SCHEMA,
    retention_rules.SCHEMA,
    sessions.OWNERS_SCHEMA,
    session_messages.SCHEMA,
    capture.SCHEMA,
    reports.SCHEMA,
    settings.SCHEMA,
    wall_clock.SCHEMA,
    access_state.SCHEMA,
    tickets.SCHEMA,
    quota_table.SCHEMA,
    revocations.SCHEMA,
    replies.SCHEMA,
    kv_table.LEASE_COLUMN_SCHEMA,
    history.SCHEMA,
    key_history.SCHEMA,
    idempotency.SCHEMA,
)
"""Tables that are created when a state without them is opened, because some were added later.

An empty table behaves as in the releases that did not have it.
"""
_CREATED: Final = re.compile(r"CREATE (?:TABLE|(?:UNIQUE )?INDEX) IF NOT EXISTS (\w+)")

_OUTDATED: Final = (
    "was written before the first release, and this one cannot read it: export its keys and events "
    "with the program that wrote it, and import them into a cluster that begins with empty "
    "directories"
)


class Meta(NamedTuple):
    """The single row that records the position of the state."""

    applied_index: int
    applied_term: int
    revision: int
    digest: bytes
    steady_ms: int
    elapsed_ms: int
    next_client_id: int
    leader: str | None
    leader_term: int
    cluster_id: str | None
    members: list[list[str]]


class Checkpoint(NamedTuple):
    """The outcome of a checkpoint. The log may be compacted up to `applied_index`."""

    applied_index: int | None  # None: readers or the writer blocked it, so try again
    wal_pages: int
    moved_pages: int


def connect(
    path: str | Path, *, vfs: str | None = None, is_secondary: bool = False
) -> verified_wal.VerifyingConnection:
    """Open a connection without checking the state, for a checkpoint or copy in another thread.

    `vfs` replaces the checksum VFS, and should be built on it. `is_secondary` means that the
    machine's connection is open too, so that this one need not checkpoint when it closes.
    """
    in_memory = str(path) == MEMORY
    if not in_memory:
        register_checksums()
        create_private_database(path)
    connection = verified_wal.VerifyingConnection(
        path,
        None if is_secondary or in_memory else _POSITION,
        vfs=None if in_memory else vfs or CHECKSUMS,
        flags=apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE,
        statementcachesize=_STATEMENTS,
    )
    connection.set_busy_timeout(_BUSY_MS)
    connection.pragma("synchronous", "NORMAL")
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("journal_size_limit", WAL_FILE_BYTES_MAX)
    connection.pragma("cache_size", -READER_CACHE_BYTES // 1024)
    connection.pragma("temp_store", "MEMORY")
    # One plan per statement, whatever its bindings. Otherwise SQLite plans many statements again on
    # each run, at ten times the cost of running them.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    return connection


@contextmanager
def connected(path: str | Path, *, is_secondary: bool = False) -> Iterator[apsw.Connection]:
    """Connect for the duration of a block, for example in a thread, and translate SQLite errors."""
    with translate_errors(path), closing(connect(path, is_secondary=is_secondary)) as connection:
        yield connection


def open_state(
    path: str | Path, *, applied_index_min: int = 0, vfs: str | None = None
) -> apsw.Connection:
    """Open or create `state.db`, and run the cheap checks.

    `applied_index_min` is the index that the Raft log knows to be durable here: an older state has
    lost data. Raises CorruptState, UnsupportedState or StorageFailed.
    """
    name = str(path)
    with translate_errors(name):
        connection = connect(path, vfs=vfs)
        try:
            connection.pragma("cache_size", -CACHE_BYTES // 1024)
            _initialise(connection, name)
            _check(connection, name, applied_index_min)
        except Exception:
            connection.close(True)
            raise
    return connection


def schemas() -> tuple[str, ...]:
    """Return the SQL that creates all tables."""
    return (*_SCHEMAS, *_SCHEMAS_ADDED, *plugins().schemas)


def load(connection: apsw.Connection) -> Meta:
    """Read the position of the state."""
    *columns, members = connection.execute(
        "SELECT applied_index, applied_term, revision, digest, wall_ms, elapsed_ms, next_client_id,"
        " leader, leader_term, cluster_id, members FROM meta"
    ).get
    return Meta._make([*columns, msgpack.unpackb(members)])


def entry_version(connection: apsw.Connection) -> int:
    """Return the newest entry version that was applied, or the cluster's initial version."""
    return int(connection.execute("SELECT version FROM entry_format").get)


def expired_until_ms(connection: apsw.Connection) -> int:
    """Return `Machine.expired_until_ms` for the committed state."""
    return kv.over_ms(load(connection).steady_ms, entry_version(connection))


def refuse_unsupported(connection: apsw.Connection) -> None:
    """Raise UnsupportedState for a state from a newer release, or from before the first release."""
    found = int(connection.pragma("user_version"))
    if found > FORMAT:
        reason = f"has format {found}, and this release knows up to {FORMAT}: upgrade this node"
        raise UnsupportedState(connection.filename, reason)
    if found < FORMAT or entry_version(connection) == 2:
        raise UnsupportedState(connection.filename, _OUTDATED)


def sizes(connection: apsw.Connection) -> tuple[int, int]:
    """Return the size of the state in bytes, and how many of them are free for reuse."""
    pages = [int(connection.pragma(name)) for name in ("page_count", "freelist_count")]
    page_bytes = int(connection.pragma("page_size"))
    return pages[0] * page_bytes, pages[1] * page_bytes


def pages_written(connection: apsw.Connection) -> int:
    """Return how many pages this connection has added to the write-ahead file."""
    return connection.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)[0]


def store_entry_version(connection: apsw.Connection, version: int) -> None:
    """Record the entry version that is applied from now on, or that the cluster starts with."""
    connection.execute("UPDATE entry_format SET version = ?", (version,))


def checkpoint(connection: apsw.Connection) -> Checkpoint:
    """Move pages from the write-ahead file into the database, as far as other connections allow.

    In a thread with its own connection, it moves most pages while the machine continues. The
    write-ahead file is reused only after a call that left nothing to move.
    """
    try:
        applied_index = connection.execute("SELECT applied_index FROM meta").get
        wal_pages, moved = verified_wal.checkpoint(connection)
    except apsw.BusyError, apsw.CantOpenError:
        # another checkpoint is running, or the process is out of file descriptors
        return Checkpoint(None, 0, 0)
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error
    return Checkpoint(applied_index if moved == wal_pages else None, wal_pages, moved)


class Backup:
    """A consistent copy of the state, made in steps while the machine continues.

    On the machine's own connection, entries applied between two steps are copied too. On a separate
    connection (in a thread), take all steps in one read transaction, or SQLite starts over.
    """

    def __init__(self, connection: apsw.Connection, path: str | Path, syncs: bool = True) -> None:
        self._source = connection
        create_private_database(path)
        self._target = apsw.Connection(str(path), vfs=register_checksums())
        try:
            # This setting in the first page makes the VFS add checksums to all later pages.
            self._target.reserve_bytes(reserve=connection.reserve_bytes())
            self._target.pragma("page_size", connection.pragma("page_size"))
            self._target.pragma("journal_mode", "OFF")  # a half-made copy is thrown away
            self._target.pragma("synchronous", "FULL" if syncs else "OFF")
            self._target.pragma("user_version", FORMAT)
            self._backup = self._target.backup("main", connection, "main")
        except apsw.Error as error:
            self._target.close(True)
            raise storage_error(connection.filename, error) from error

    def step(self, pages: int) -> bool:
        """Copy some pages (-1 = all); True once the copy is complete and synced."""
        with translate_errors(self._source.filename):
            return self._backup.step(pages)

    def close(self) -> None:
        """Release both databases. An incomplete copy is unusable."""
        self._backup.close(True)
        self._target.close(True)


def copy_bytes(connection: apsw.Connection) -> int:
    """Return the disk space that `backup` needs."""
    size, free = sizes(connection)
    return size - free if _is_sparse(size, free) else size


def backup(
    connection: apsw.Connection,
    path: str | Path,
    on_step: Callable[[], None] = lambda: None,
    syncs: bool = True,
) -> None:
    """Write a consistent copy to `path`, which must not exist.

    Omits unused space if there is much, or if it may hold erased values. `on_step` is called every
    few milliseconds, and may sleep or raise.
    """
    is_sensitive = any(check(connection) for check in plugins().has_sensitive_free_space)
    if not (is_sensitive or _is_sparse(*sizes(connection))):
        _copy_pages(connection, path, on_step, syncs)
        return

    def is_interrupted() -> bool:
        on_step()
        return False

    with translate_errors(connection.filename):
        create_private_database(path)
        connection.set_progress_handler(is_interrupted, 5_000)
        try:
            copy_rows(connection, path, syncs=syncs)
        finally:
            connection.set_progress_handler(None)


def connect_unverified(path: Path) -> apsw.Connection:
    """Open a connection that ignores the checksums of pages. It must only read."""
    return connect(path, vfs=apsw.vfs_names()[0], is_secondary=True)


def copy_with_new_checksums(source: Path, target: Path) -> None:
    """Copy a state whatever its checksums are, and verify all else. Raises like `open_state`."""
    with translate_errors(source), closing(connect_unverified(source)) as connection:
        verified_wal.verify_recovery(connection, _POSITION)
        verify_structure(connection)
        _copy_pages(connection, target, lambda: None, syncs=True)


def _is_sparse(size: int, free: int) -> bool:
    return free > size // SPARSE_SHARE


def _copy_pages(
    connection: apsw.Connection, path: str | Path, on_step: Callable[[], None], syncs: bool
) -> None:
    with closing(Backup(connection, path, syncs)) as copy, connection:
        load(connection)  # starts the read transaction
        while not copy.step(_COPY_STEP_PAGES):
            on_step()
    with translate_errors(connection.filename):
        verified_wal.verify_frames(connection)  # the copy has given them new checksums


def verify(connection: apsw.Connection, on_page: Callable[[], None] = lambda: None) -> int:
    """Read everything: each page of the file against its checksum, each table against its indexes.

    Returns the number of pages; raises CorruptState. It takes seconds per gigabyte: use it in a
    thread with its own connection, or offline.
    """
    path = connection.filename
    pages = verify_pages(connection, on_page) if path else 0
    verify_structure(connection)
    return pages


def verify_structure(connection: apsw.Connection, *, with_indexes: bool = True) -> None:
    """Check that every page is used once, and that tables match their indexes, which takes longer.

    Raises CorruptState.
    """
    with translate_errors(connection.filename):
        check = "integrity_check" if with_indexes else "quick_check"
        problem = connection.execute(f"PRAGMA {check}(1)").get
    if problem != "ok":
        raise CorruptState(connection.filename, " ".join(str(problem).split()))


def verify_events(connection: apsw.Connection) -> None:
    """Check that every stored event can be decoded. Raises CorruptState."""
    try:
        with translate_errors(connection.filename):
            log.verify(connection)
    except log.MalformedBatch as error:
        raise CorruptState(connection.filename, str(error)) from error


def verify_pages(connection: apsw.Connection, on_page: Callable[[], None] = lambda: None) -> int:
    """Verify the checksum of each page in the file, and return the number of pages.

    This bypasses the cache and includes free pages, which no query reads. It takes about a second
    per gigabyte. It reads through the connection, because closing a second descriptor of the file
    would release all of this process's POSIX locks on it. Another program that opened the state
    would then delete the write-ahead log (https://sqlite.org/howtocorrupt.html, 2.2).
    """
    path = connection.filename
    with translate_errors(path):
        if not connection.in_transaction:  # an open one may be older than the file
            verified_wal.verify_recovery(connection, _POSITION)
        page_bytes = int(connection.pragma("page_size"))
        file, number = Path(path), 0
        while number * page_bytes < file.stat().st_size:
            on_page()
            if not any(_is_page_intact(connection, number, page_bytes) for _ in range(3)):
                raise UnreadablePage(path, f"the checksum of page {number + 1} does not match")
            number += 1
    return number


def _is_page_intact(connection: apsw.Connection, number: int, page_bytes: int) -> bool:
    """Check the checksum of a page (counted from 0). A checkpoint may be writing it right now."""
    try:
        is_complete, page = connection.read("main", 0, number * page_bytes, page_bytes)
    except apsw.IOError as error:
        if isinstance(storage_error(connection.filename, error), CorruptState):
            return False  # the VFS has rejected it
        raise
    if number:
        return is_complete
    # the first page decides whether the VFS verifies any page
    return is_complete and connection.execute("SELECT verify_checksum(?)", (page,)).get == 1


def are_pages_intact(pages: bytes, page_bytes: int) -> bool:
    """Check the checksums of whole pages that were read from a file without SQLite."""
    query = """
        WITH RECURSIVE starts(at) AS (
            SELECT 1 UNION ALL SELECT at + ?2 FROM starts WHERE at + ?2 <= length(?1)
        )
        SELECT min(verify_checksum(substr(?1, at, ?2)) IS 1) FROM starts"""
    register_checksums()
    with closing(apsw.Connection(MEMORY)) as connection:
        return bool(connection.execute(query, (pages, page_bytes)).get)


def register_checksums() -> str:
    """Register the checksum VFS in this process, without changing the default VFS."""
    if CHECKSUMS not in apsw.vfs_names():
        default = apsw.vfs_names()[0]
        loader = apsw.Connection(MEMORY)
        apsw.sqlite_extra.load(loader, "cksumvfs")
        loader.close()
        apsw.set_default_vfs(default)  # raft.db has its own checksums
    return CHECKSUMS


def _initialise(connection: apsw.Connection, path: str) -> None:
    """Create the tables in an empty database. A crash midway leaves it empty."""
    # recovers from such a crash
    connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()
    if connection.pragma("page_count") == 0:
        if path != MEMORY and Path(path).stat().st_size > 0:
            raise CorruptState(path, "it is too short for a database")
        connection.reserve_bytes(reserve=_CHECKSUM_BYTES)
        connection.pragma("page_size", PAGE_BYTES)
        connection.pragma("auto_vacuum", "NONE")
        connection.execute("BEGIN IMMEDIATE")
        connection.pragma("application_id", APPLICATION_ID)
        connection.pragma("user_version", FORMAT)
        for schema in schemas():
            connection.execute(schema).fetchall()
        connection.execute("COMMIT")
    connection.pragma("journal_mode", "WAL")


def _lacks_tables(connection: apsw.Connection) -> bool:
    """Check whether the state was created before some of the tables were added."""
    rows = connection.execute("SELECT name FROM sqlite_schema").fetchall()
    existing = {name for (name,) in rows}
    return not existing.issuperset(_CREATED.findall("".join(_SCHEMAS_ADDED + plugins().schemas)))


def _add_tables(connection: apsw.Connection) -> None:
    connection.execute("BEGIN IMMEDIATE")
    with converting_tables(connection):
        for schema in _SCHEMAS_ADDED + plugins().schemas:
            connection.execute(schema).fetchall()
    connection.execute("COMMIT")


def _check(connection: apsw.Connection, path: str, applied_index_min: int) -> None:
    application: Any = connection.pragma("application_id")
    if application != APPLICATION_ID:
        raise CorruptState(path, "it is not a Tremula state database")
    refuse_unsupported(connection)
    verified_wal.verify_recovery(connection, _POSITION)
    if _lacks_tables(connection):
        _add_tables(connection)
    if entry_version(connection) < VERSION_MIN:  # see cluster/core/machine/first_entries.py
        with connection:
            topic_tails.rebuild(connection)
            store_entry_version(connection, VERSION_MIN)
    # The VFS trusts the header, so a flipped byte there would disable all other checks.
    if path != MEMORY and int(connection.pragma("checksum_verification") or 0) != 1:
        raise CorruptState(path, "its header does not announce page checksums")
    meta = load(connection)
    newest = log.last_revision(connection)
    if newest != meta.revision:
        raise CorruptState(path, f"revision {meta.revision}, but the log ends at {newest}")
    if meta.applied_index < applied_index_min:
        raise CorruptState(
            path,
            f"it ends at log index {meta.applied_index}, and {applied_index_min} was on disk",
        )
