"""Verify the write-ahead file of a database with page checksums, before its pages are used.

The checksum VFS covers only the database file. SQLite checks the frames of the write-ahead file
when it recovers them, but not when it reads them. A checkpoint would therefore copy a damaged page,
and the VFS would give it a valid checksum.

Damage raises apsw.CorruptError, like damage that SQLite finds itself. The formats are described in
https://sqlite.org/fileformat2.html. Frames count from 1.

A *frame* is one page in the write-ahead file. There are two checks:

- `verify_frames` runs before each checkpoint, and recomputes the frames' checksums. For speed, it
  rearranges the frames into blocks that the VFS's SQL function `verify_checksum` accepts.
- `verify_recovery` detects that SQLite dropped damaged frames after a crash. It reads a counter
  directly from the database file, and fails if a query returns an older value.
"""

import struct
from array import array
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import apsw

from cluster.core.raft.wal_format import FRAME_HEADER_BYTES, HEADER_BYTES, SALTS

ROUNDS_MAX: Final = 4  # of verifying what was written during the previous round
_DATABASE, _WAL = 0, 1  # the files of `apsw.Connection.read`
_BLOCK_BYTES: Final = 1 << 16  # the most that `verify_checksum` accepts
_BLOCKS_PER_QUERY: Final = 8  # each query makes a thread wait for the interpreter lock
_SUMMED_BYTES: Final = 8  # of a frame's header; the salts and the checksum follow
_TABLE_LEAF: Final = 13


class Counter(NamedTuple):
    """An integer column that never decreases, in a table with a single row."""

    table: str
    column: str


class VerifyingConnection(apsw.Connection):
    """A connection that never checkpoints frames without verifying them.

    SQLite checkpoints when the last connection closes. This one allows that only in `close`, and
    only with a `counter` (see `verify_recovery`). Omit it if another connection outlives this one.
    """

    def __init__(
        self,
        path: str | Path,
        counter: Counter | None,
        *,
        vfs: str | None,
        flags: int = apsw.SQLITE_OPEN_READWRITE,
        statementcachesize: int = 100,
    ) -> None:
        super().__init__(str(path), flags=flags, vfs=vfs, statementcachesize=statementcachesize)
        self.is_closed = False  # unlike SQLite's own state, any thread may read this
        self._counter = counter
        self.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def close(self, force: bool = False) -> None:
        """Close. A write-ahead file that cannot be verified is left for the next open to check."""
        if self._counter is not None:
            with suppress(apsw.Error):
                self.exec_trace = None  # a failed machine has refused all queries
                if self.in_transaction:
                    self.execute("ROLLBACK")
                verify_frames(self)
                verify_recovery(self, self._counter)
                self.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
        super().close(force)
        self.is_closed = True


def checkpoint(connection: apsw.Connection) -> tuple[int, int]:
    """Verify, and run a passive checkpoint. Return the number of frames, and of those moved."""
    verify_frames(connection)
    return connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)


def restart(connection: apsw.Connection) -> None:
    """Make the first write after a checkpoint, which syncs the header of the write-ahead file.

    A thread calls this to spare the event loop that fsync. It changes no data.
    """
    connection.pragma("user_version", connection.pragma("user_version"))


def sync(path: Path) -> bool:
    """Make the commits in a database's write-ahead file durable, without taking any lock.

    SQLite syncs that file only for a checkpoint that can move pages. Returns False if no more files
    can be opened.
    """
    flags = apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_READWRITE
    try:
        file = apsw.VFSFile("", f"{path}-wal", [flags, 0])
    except apsw.CantOpenError:
        return False
    try:
        file.xSync(apsw.SQLITE_SYNC_NORMAL)
    finally:
        file.xClose()
    return True


def verify_frames(connection: apsw.Connection) -> None:
    """Verify the committed frames that no checkpoint has moved yet.

    Other connections may write and checkpoint meanwhile.
    """
    if not connection.filename:
        return
    if connection.txn_state() != apsw.SQLITE_TXN_NONE:  # it would hide the number of frames
        with closing(
            VerifyingConnection(connection.filename, None, vfs=connection.open_vfs)
        ) as other:
            other.set_busy_timeout(connection.pragma("busy_timeout"))
            other.pragma("schema_version")  # opens the write-ahead file
            verify_frames(other)
        return
    verified_header, verified = b"", 0
    for _ in range(ROUNDS_MAX):
        frames, moved = _count_frames(connection)
        if frames <= moved:
            return
        header = _read_header(connection)
        # Ask again, so that the numbers belong to this header or to a later one.
        frames, moved = _count_frames(connection)
        start = max(moved, verified) if header == verified_header else moved
        if start >= frames:
            return
        if _are_intact(connection, header, start, frames):
            verified_header, verified = header, frames
        elif _read_header(connection) == header:  # or else the file is being reused
            raise apsw.CorruptError("the checksum of a page in its write-ahead file does not match")


def verify_recovery(connection: apsw.Connection, counter: Counter) -> None:
    """Verify that the write-ahead file is not older than the database.

    After a crash, SQLite drops the frames from the first damaged one on. If a checkpoint had moved
    later ones, the remaining frames replace newer pages, and each page of the mixture is valid. A
    power loss cannot cause that, because a checkpoint first syncs the write-ahead file.
    """
    table, column = counter
    page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (table,)).get
    if page is None or not connection.filename:
        return
    columns = [row[1] for row in connection.execute(f"PRAGMA table_info({table})")]
    stored = _stored_integer(connection, page, columns.index(column))
    current = connection.execute(f"SELECT {column} FROM {table}").get
    if stored is not None and current is not None and stored > current:
        raise apsw.CorruptError(
            f"its write-ahead file is damaged: it ends at {column} {current}, and had {stored}"
        )


def _count_frames(connection: apsw.Connection) -> tuple[int, int]:
    """Return the number of frames, and of those moved.

    While a writer updates these numbers, SQLite reports a lock without calling the busy handler.
    """
    for _ in range(connection.pragma("busy_timeout")):
        with suppress(apsw.BusyError):
            return connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        apsw.sleep(1)
    return connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)


def _read_header(connection: apsw.Connection) -> bytes:
    return connection.read("main", _WAL, 0, HEADER_BYTES)[1]


def _are_intact(connection: apsw.Connection, header: bytes, start: int, last: int) -> bool:
    """Check the frames after `start`, up to `last`.

    Each frame's checksum continues that of the frame before it (the seed). A frame's header ends
    with 8 bytes of salts and 8 bytes of checksum, and its page follows.
    """
    page_bytes = int(connection.pragma("page_size"))
    frame_bytes = FRAME_HEADER_BYTES + page_bytes
    per_block = (_BLOCK_BYTES - 16) // (_SUMMED_BYTES + page_bytes)  # see `_as_block`
    order = ">" if header[3] & 1 else "<"  # of the words that are summed
    seed = header[-8:]
    if start:
        seed = connection.read(
            "main", _WAL, HEADER_BYTES + start * frame_bytes - page_bytes - 8, 8
        )[1]
    blocks: list[bytes] = []
    for first in range(start, last, per_block):
        count = min(per_block, last - first)
        offset = HEADER_BYTES + first * frame_bytes
        is_complete, data = connection.read("main", _WAL, offset, count * frame_bytes)
        end = len(data) - page_bytes  # of the last frame's header
        if not is_complete or data[end - 16 : end - 8] != header[SALTS]:
            return False  # zeros, or frames of an earlier pass, may have a consistent checksum
        checksum = data[end - 8 : end]
        blocks.append(
            _as_block(seed, _summed_parts(page_bytes, count).unpack(data), checksum, order)
        )
        seed = checksum
        if len(blocks) == _BLOCKS_PER_QUERY or first + count == last:
            query = "SELECT " + " AND ".join(["verify_checksum(?)"] * len(blocks))
            if connection.execute(query, blocks).get != 1:
                return False
            blocks = []
    return True


@cache
def _summed_parts(page_bytes: int, frames: int) -> struct.Struct:
    """Return the layout of some frames, without their salts and checksums."""
    return struct.Struct(f"{_SUMMED_BYTES}s16x{page_bytes}s" * frames)


def _as_block(seed: bytes, parts: tuple[bytes, ...], checksum: bytes, order: str) -> bytes:
    """Return a block whose page checksum is valid if the chained checksum of the frames is.

    Both use the same sum, and the VFS computes it fifty times faster than Python. It starts at
    zero, which the padding keeps, and the next two words turn that into the seed.
    """
    first, second = struct.unpack(">2I", seed)
    prefix = struct.pack(f"{order}2I", first, (second - first) % (1 << 32))
    suffix = struct.pack(f"{order}2I", *struct.unpack(">2I", checksum))
    padding = bytes(_BLOCK_BYTES - 16 - len(parts) // 2 * (len(parts[0]) + len(parts[1])))
    block = b"".join((padding, prefix, *parts, suffix))
    if order == "<":
        return block
    words = array("I", block)
    words.byteswap()
    return words.tobytes()


def _stored_integer(connection: apsw.Connection, page_number: int, column: int) -> int | None:
    """Return a column of a table's only row as the database file has it, or None if it is not
    there. Only integers, texts and blobs may precede the column."""
    page_bytes = int(connection.pragma("page_size"))
    try:
        _, page = connection.read("main", _DATABASE, (page_number - 1) * page_bytes, page_bytes)
    except apsw.IOError:
        return None  # a power loss tore it, and the write-ahead file has an intact copy
    kind, rows, at = struct.unpack_from(">B2xH3xH", page)
    if kind != _TABLE_LEAF or rows != 1:
        return None
    for _ in range(2):  # the size of the row, and its rowid
        _, at = read_varint(page, at)
    header_bytes, type_at = read_varint(page, at)
    at += header_bytes
    # The record's header has a serial type for each column. Types 0 to 9 have fixed sizes, and 8
    # and 9 are the constants 0 and 1. A blob or a text of n bytes has the type 2n + 12 or 2n + 13.
    size = serial_type = 0
    for _ in range(column + 1):
        at += size
        serial_type, type_at = read_varint(page, type_at)
        size = (
            (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)[serial_type]
            if serial_type < 10
            else serial_type // 2 - 6
        )
    return 1 if serial_type == 9 else int.from_bytes(page[at : at + size], "big", signed=True)


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a small variable-length integer, and the offset after it."""
    value = 0
    while data[at] & 0x80:
        value = value << 7 | data[at] & 0x7F
        at += 1
    return value << 7 | data[at], at + 1
