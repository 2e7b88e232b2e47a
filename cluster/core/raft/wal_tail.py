"""Decide whether the end of `raft.db-wal` was torn by a power loss, or is corrupt.

SQLite reads its WAL up to the first invalid frame and silently ignores the rest. The rest may be
the last transaction, whose fsync never returned, so that any of its sectors may be missing. It
cannot be more than one: a transaction is written only after the previous fsync returned, and the
header is synced before the first frame (`sqlite3WalFrames`, with `synchronous=FULL`). If there is
more, then durable and possibly acknowledged data has changed. A damaged *last* transaction cannot
be distinguished from a torn one. It counts as torn, and only `raft.mark` can reveal the loss.

The check detects any single changed byte, and larger damage as far as the file stays readable. It
assumes that sectors are written atomically, and that SqliteLog.open syncs and truncates the file,
so that a new process never writes after or over a killed process's unsynced data.

The format: https://sqlite.org/fileformat2.html#walformat. Frames count from 1, as in SQLite.

A *frame* is one page with a header. Its *salts* equal those of the file's header unless it is left
over from an earlier use of the file. `check_tail` walks the frames that SQLite ignored, and raises
if one with the current salts follows the end of a transaction. Most of `_Wal` serves to recognize
that end even if the field that marks it is damaged or torn.
"""

import os
import struct
from pathlib import Path
from typing import NamedTuple

from cluster.core.raft.log import CorruptLog
from cluster.core.raft.wal_format import FRAME_HEADER_BYTES, HEADER_BYTES, SALTS

SECTOR_BYTES = 512  # the smallest atomic write; larger sectors are multiples
_ORDERS = {0x377F0682: "<", 0x377F0683: ">"}  # checksum byte order, by magic number
_ONE_BYTE = [byte << shift for shift in (0, 8, 16, 24) for byte in range(1, 256)]

Checksum = tuple[int, int]


def check_tail(database: Path, recovered: int) -> None:
    """Check the data after the `recovered` frames.

    Raises CorruptLog if a torn write cannot explain it, or OSError.
    """
    try:
        file = os.open(database.with_name(f"{database.name}-wal"), os.O_RDONLY)
    except FileNotFoundError:
        return
    try:
        _check_frames(file, str(database), recovered)
    finally:
        os.close(file)


def _check_frames(file: int, database: str, recovered: int) -> None:
    damaged = f"{database}-wal does not hold what had been synced: "
    size = os.fstat(file).st_size
    header = os.pread(file, HEADER_BYTES, 0)
    order = _order(header)
    if order is None:
        if os.pread(file, size, HEADER_BYTES).strip(b"\0"):
            raise CorruptLog(database, f"{damaged}its header does not fit, and data follow")
        return
    wal = _Wal(file, header, order, size)
    ended = 0
    for number in range(max(recovered, 0) + 1, wal.frames + 1):
        salts = wal.frame(number).salts
        if salts != wal.salts:  # from an earlier pass through the file, or never written
            # Eight aligned bytes lie in one sector: they are all old or all new.
            if sum(old != new for old, new in zip(salts, wal.salts, strict=True)) == 1:
                raise CorruptLog(database, f"{damaged}a byte of frame {number} has changed")
            continue
        if ended:
            raise CorruptLog(
                database,
                f"{damaged}{max(recovered, 0)} frames can be read, and behind them a transaction "
                f"ends with frame {ended} and another one has frame {number}",
            )
        if wal.ends_transaction(number):
            ended = number


class _Frame(NamedTuple):
    start: bytes  # page number and database size, the part that the checksum covers
    salts: bytes
    checksum: Checksum

    @property
    def commits(self) -> bool:
        """Whether the frame ends a transaction. Only such frames have the database size."""
        return self.start[4:] != bytes(4)


class _Wal:
    """The frames of a WAL with a valid header."""

    def __init__(self, file: int, header: bytes, order: str, size: int) -> None:
        self._file = file
        self._order = order
        self._page_bytes: int = struct.unpack_from(">I", header, 8)[0]
        self._seed: Checksum = struct.unpack_from(">2I", header, 24)
        self.salts = header[SALTS]
        # The last frame's page may be truncated.
        self.frames = (size - HEADER_BYTES + self._page_bytes) // self._frame_bytes

    @property
    def _frame_bytes(self) -> int:
        return FRAME_HEADER_BYTES + self._page_bytes

    def _offset(self, number: int) -> int:
        return HEADER_BYTES + (number - 1) * self._frame_bytes

    def frame(self, number: int) -> _Frame:
        header = os.pread(self._file, FRAME_HEADER_BYTES, self._offset(number))
        return _Frame(header[:8], header[8:16], struct.unpack_from(">2I", header, 16))

    def ends_transaction(self, number: int) -> bool:
        """Return whether a frame with this file's salts was written as the end of a transaction."""
        frame = self.frame(number)
        if not frame.commits:
            return self._lost_its_commit(number)
        if (self._offset(number) + len(frame.start)) % SECTOR_BYTES:
            return True  # the field shares a sector with the salts, so it is as new as they are
        return self._starts_as_written(number)

    def _lost_its_commit(self, number: int) -> bool:
        """Return whether changing one byte of the empty commit field makes the checksum valid."""
        found = self._sum(number, self._stored(number - 1))
        missing = [
            (stored - sum) % (1 << 32)
            for stored, sum in zip(self._stored(number), found, strict=True)
        ]
        if not any(missing):
            return False  # it is valid already
        # The checksum is linear, so compute the effect of adding one to the field.
        weights = _checksum(self._order, bytes(self._page_bytes), (0, 1))
        return any([value * weight % (1 << 32) for weight in weights] == missing
                   for value in _ONE_BYTE)  # fmt: skip

    def _starts_as_written(self, number: int) -> bool:
        """For a frame whose first eight bytes end a sector, return whether that sector is current.

        A checksum over the sector must be valid: the frame's own, or the previous frame's for the
        rest of the sector. One changed byte leaves at least one of them intact.
        """
        before = self._sum(number - 1, self._stored(number - 2))
        stored = self._stored(number)
        return (
            self._sum(number, self._stored(number - 1)) == stored
            or self._sum(number, before) == stored
            or (before == self._stored(number - 1) and self.frame(number - 1).salts == self.salts)
        )

    def _stored(self, number: int) -> Checksum:
        return self.frame(number).checksum if number else self._seed

    def _sum(self, number: int, seed: Checksum) -> Checksum:
        page = os.pread(
            self._file, self._page_bytes, self._offset(number) + FRAME_HEADER_BYTES
        ).ljust(self._page_bytes, b"\0")
        return _checksum(self._order, self.frame(number).start + page, seed)


def _order(header: bytes) -> str | None:
    """Return the byte order of the checksums, or None for an invalid header.

    SQLite ignores such a header and everything after it.
    """
    if len(header) < HEADER_BYTES:
        return None
    order = _ORDERS.get(struct.unpack_from(">I", header)[0])
    if order is None or _checksum(order, header[:24], (0, 0)) != struct.unpack_from(
        ">2I", header, 24
    ):
        return None
    return order


def _checksum(order: str, data: bytes, seed: Checksum) -> Checksum:
    first, second = seed
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
