"""Simulated disks with crash semantics for a node's `raft.db` and `state.db`.

A VFS sits between SQLite and the operating system. The real files show every write immediately, as
the page cache would. For each file a `_FileState` (its *book*) records the durable bytes as of the
last sync, and the writes since then. `lose_power` replaces the real files with what a disk could
hold: the durable bytes plus any of the later writes, the last of which may be torn at a sector
boundary.

A file is tracked once SQLite opens it in an added folder; other files are never lost. Changes that
bypass SQLite (a rename, an unlink) are detected by size, time and inode on the next open or power
loss. They count as durable, because the product syncs what it renames and then the folder. A folder
is synced with the first sync of a new file in it. Until then a deleted file may reappear, and a new
one may be missing.

A simulated thread does all its work at once, ahead of the clock, so its syncs stay *running* until
their time has come. A power cut takes a database back to the start of its first running sync.

Nothing is really synced, and nothing outside the added folders is changed. Several threads may use
a disk, but a seed then no longer reproduces a run.
"""

import os
import sys
import threading
from collections.abc import Buffer, Callable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path
from random import Random
from typing import ClassVar, Final, Literal, NamedTuple

import apsw

from cluster.core.machine.state import CHECKSUMS, register_checksums

NAME: Final = "simulated"
SECTOR_BYTES: Final = 512
DISK_BYTES: Final = 1 << 40
_ROUNDING_S: Final = 1e-7  # a wait for the end of a sync may miss it by this much
_WAL_INDEX: Final = "-shm"

SyncFailure = Literal["never", "once", "always"]


class Write(NamedTuple):
    """An unsynced write."""

    offset: int
    data: bytes

    def apply_to(self, image: bytearray) -> None:
        if len(image) < self.offset:
            image.extend(bytes(self.offset - len(image)))
        image[self.offset : self.offset + len(self.data)] = self.data

    def torn(self, random: Random) -> Write:
        """Return the write cut at a sector boundary. It may be empty, but is never complete."""
        begin, end = self.offset // SECTOR_BYTES, -(-(self.offset + len(self.data)) // SECTOR_BYTES)
        cut = random.randrange(begin, end) * SECTOR_BYTES
        return Write(self.offset, self.data[: max(0, cut - self.offset)])


class Truncate(NamedTuple):
    """An unsynced change of size."""

    size: int

    def apply_to(self, image: bytearray) -> None:
        del image[self.size :]
        image.extend(bytes(self.size - len(image)))


class WriteFault(NamedTuple):
    """A disk reports success for the next write of some bytes to a file, but does not store it."""

    kind: Literal["lost", "flipped", "misplaced"]  # a misplaced write replaces the page before
    file_name: str
    content: bytes

    def distort(self, write: Write, old: bytes) -> list[Write]:
        """Return what the disk writes instead, given the `old` content at that place."""
        if self.kind == "flipped":
            return [
                write._replace(data=write.data[:-9] + bytes([write.data[-9] ^ 1]) + write.data[-8:])
            ]
        writes = [write._replace(data=old.ljust(len(write.data), b"\0"))]
        if self.kind == "misplaced":
            writes.append(write._replace(offset=max(0, write.offset - len(write.data))))
        return writes


class Killed(apsw.IOError):
    """Raised by every call from a process that was killed."""


class SimulatedDisks(apsw.VFS):
    """All disks of the process. Files in no added folder go straight to the operating system."""

    _instance: ClassVar[SimulatedDisks | None] = None  # SQLite keeps pointers to it

    def __init__(self) -> None:
        self._base = apsw.vfs_names()[0]
        self._disks: dict[str, NodeDisk] = {}
        self._random = Random(0)
        super().__init__(NAME, "", maxpathname=0)

    @classmethod
    @contextmanager
    def installed(cls) -> Iterator[SimulatedDisks]:
        """Make the process's one instance SQLite's default VFS during the block.

        The checksum VFS wraps whatever was the default when it was registered, so it is registered
        again on entry and dropped on exit. No connection may be open at those times.
        """
        if cls._instance is None:
            cls._instance = cls()
        disks = cls._instance
        _drop_checksums()
        apsw.set_default_vfs(NAME)
        register_checksums()
        previous_hook = sys.unraisablehook

        def report_unless_killed(problem: sys.UnraisableHookArgs) -> None:
            if not isinstance(problem.exc_value, Killed):
                previous_hook(problem)

        sys.unraisablehook = report_unless_killed
        try:
            yield disks
        finally:
            sys.unraisablehook = previous_hook
            for disk in disks._disks.values():
                disk.revive()
            disks._disks.clear()
            _drop_checksums()
            apsw.set_default_vfs(disks._base)

    def add(self, folder: Path, random: Random) -> NodeDisk:
        """Add a disk for SQLite's files in an existing folder and its subfolders."""
        root = os.path.realpath(folder)
        assert root not in self._disks, f"{root} has a disk"
        disk = self._disks[root] = NodeDisk(root, random, self._base)
        return disk

    def seed(self, random: Random) -> None:
        """Reseed SQLite from `random`, since its salts end up in the files."""
        self._random = random
        apsw.randomness(0)

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        path = name.filename() if isinstance(name, apsw.URIFilename) else name
        disk = None if path is None else self._disk_of(path)
        if path is None or disk is None:
            return apsw.VFSFile(self._base, name, flags)
        return disk.open(path, name, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:
        disk = self._disk_of(filename)
        if disk is None:
            super().xDelete(filename, syncdir)
            return
        with disk.call("delete"):
            super().xDelete(filename, False)
            disk.on_deleted(filename, syncdir)

    def xRandomness(self, numbytes: int) -> bytes:
        return self._random.randbytes(numbytes)

    def _disk_of(self, path: str) -> NodeDisk | None:
        folder = os.path.dirname(path)
        while folder not in self._disks and folder != "/" and folder:
            folder = os.path.dirname(folder)
        return self._disks.get(folder)


def _drop_checksums() -> None:
    if CHECKSUMS in apsw.vfs_names():
        apsw.unregister_vfs(CHECKSUMS)


class _RunningSync(NamedTuple):
    """A sync that makes nothing durable before `ends_at`."""

    ends_at: float
    file: _FileState
    change_counts: dict[_FileState, int]  # of its database's files, when it began


class NodeDisk:
    """One node's disk. Its attributes inject faults and may be set at any time."""

    def __init__(self, root: str, random: Random, base: str) -> None:
        self.root = root
        self.full = False  # all writes fail without warning, as with a quota
        self.left_bytes = DISK_BYTES  # the free space that the operating system reports
        self.files_max: int | None = None  # the process's limit on open files; reset on restart
        self.sync_fails: SyncFailure = "never"  # unsynced data waits for the next sync
        self.write_fault: WriteFault | None = None  # reset when it has happened
        self.sync_s = (0.0, 0.0)  # the duration of a sync: minimum and random spread
        self.charge_time: Callable[[float], None] = lambda seconds: None
        self.clock: Callable[[], float] = lambda: 0.0  # includes the time that was charged
        # Called with "before write", "after write" and likewise for sync, truncate and delete. An
        # exception kills the process and propagates out of the SQLite call.
        self.on_call: Callable[[str], None] = lambda kind: None
        self.dead = False
        self.incarnation = 0  # counts restarts; handles from earlier ones stay dead
        self._random = random
        self._base = base
        self._files: dict[str, _FileState] = {}
        self._unsynced_deletes: dict[str, _FileState] = {}  # their folder is not synced yet
        self._running_syncs: dict[str, list[_RunningSync]] = {}  # by database, oldest first
        self._is_in_thread = False
        self._handles = 0  # open in the current process
        # Held while a real file and its book may differ.
        self._lock = threading.RLock()

    def kill(self) -> None:
        """Simulate kill -9: written data stays, and every later call from this process fails.

        The files get new inodes, so that a new process does not meet the old one's locks.
        """
        with self._lock:
            if self.dead:
                return
            self.finish_due_syncs()
            self.dead = True
            self.incarnation += 1
            self._handles = 0
            self._detect_external_changes()
            for path, book in sorted(self._files.items()):
                book.stamp = _replace(path, Path(path).read_bytes())
            self._drop_wal_indexes()

    def revive(self) -> None:
        """Let a new process use the disk, and close the old one's connections."""
        for connection in apsw.connections():
            if connection.filename.startswith(self.root + "/"):
                try:
                    connection.close(True)
                except Killed:
                    pass  # it still had data to write
        for database in list(self._running_syncs):  # they outlive a killed process
            self._finish_syncs(database)
        self.dead = False
        self.files_max = None

    @contextmanager
    def in_thread(self) -> Iterator[None]:
        """Leave the syncs of this block running, because the node continues while they last."""
        self._is_in_thread = True
        try:
            yield
        finally:
            self._is_in_thread = False

    def finish_due_syncs(self) -> None:
        """Make durable what the syncs that have ended by now cover."""
        for database in list(self._running_syncs):
            self._finish_syncs(database, self.clock())

    def _finish_syncs(self, path: str, until: float = inf) -> None:
        """Finish a database's syncs up to the last one that has ended, which may rely on them."""
        database = _database_of(path)
        running = self._running_syncs.pop(database, [])
        while any(sync.ends_at <= until for sync in running):
            oldest = running.pop(0)
            oldest.file.sync(oldest.change_counts[oldest.file])
        if running:
            self._running_syncs[database] = running

    def run_out_of_files(self) -> None:
        """Allow one more open file than now, which is too few for another database connection."""
        self.files_max = self._handles + 1

    def has_unsynced_writes(self, name: str) -> bool:
        """Return whether a power loss could undo a write to a file, by its path below the root."""
        path = f"{self.root}/{name}"
        file = self._files.get(path)
        if file is None:
            return False
        unsynced = file.unsynced
        for sync in self._running_syncs.get(_database_of(path), []):
            if sync.file is file and sync.ends_at <= self.clock():
                unsynced = file.unsynced[sync.change_counts[file] - file.synced_count :]
        return any(isinstance(change, Write) for change in unsynced)

    def lose_power(self) -> None:
        """Keep the durable data and a random part of the rest. No file may be open."""
        assert not self._handles, "kill the process or close all files before a power loss"
        self._detect_external_changes()
        for path, file in self._files.items():
            if running := self._running_syncs.get(_database_of(path)):
                del file.unsynced[running[0].change_counts.get(file, 0) - file.synced_count :]
        self._running_syncs.clear()
        books, self._files = self._files, {}
        # A ghost is a deleted file that may reappear, because its folder was not synced.
        ghosts, self._unsynced_deletes = self._unsynced_deletes, {}
        for path in sorted({*books, *ghosts}):
            book, ghost = books.get(path), ghosts.get(path)
            # Without a folder sync, the old file, the new one or neither may survive.
            if ghost is not None and self._random.random() < 0.5:
                book = ghost
            elif book is not None and not book.is_listed and self._random.random() < 0.5:
                book = None
            if book is None:
                Path(path).unlink(missing_ok=True)
                continue
            image = book.content_after_power_loss(self._random)
            self._files[path] = _FileState(_replace(path, image), image)
        self._drop_wal_indexes()

    def corrupt_byte(self, random: Random, spared: str = "-none") -> tuple[Path, int] | None:
        """Corrupt one byte of a file whose name does not end in `spared`; return where, or None."""
        with self._lock:
            return self._corrupt_byte(random, spared)

    def _corrupt_byte(self, random: Random, spared: str) -> tuple[Path, int] | None:
        self._detect_external_changes()
        paths = [
            path
            for path, book in sorted(self._files.items())
            if book.stamp[0] and not path.endswith(spared)
        ]
        if not paths:
            return None
        path = random.choice(paths)
        book = self._files[path]
        offset = random.randrange(book.stamp[0])  # the file's size
        mask = random.randrange(1, 256)
        with open(path, "r+b", buffering=0) as file:
            byte = os.pread(file.fileno(), 1, offset)[0] ^ mask
            os.pwrite(file.fileno(), bytes([byte]), offset)
        if offset < len(book.durable):
            book.durable[offset] ^= mask
        book.stamp = _stamp(path) or book.stamp
        return Path(path), offset

    # --- for the files and the VFS of this module ---

    def open(
        self, path: str, name: str | apsw.URIFilename | None, flags: list[int]
    ) -> SimulatedFile:
        with self._lock:
            self.refuse_if_dead(self.incarnation)
            if self.files_max is not None and self._handles >= self.files_max:
                raise apsw.CantOpenError("too many open files")
            self._detect_external_changes()
            found = _stamp(path)
            file = SimulatedFile(self, self._base, path, name, flags)
            if path not in self._files:
                stamp = found or _stamp(path)
                assert stamp is not None, "it was opened"
                content = Path(path).read_bytes() if found else b""
                self._files[path] = _FileState(stamp, content, listed=bool(content))
            file.state = self._files[path]
            self._handles += 1
            return file

    def on_closed(self, life: int) -> None:
        with self._lock:
            if life == self.incarnation:
                self._handles -= 1

    def on_deleted(self, path: str, folder_synced: bool) -> None:
        self._finish_syncs(path)  # a power cut could not undo the deletion that relies on them
        book = self._files.pop(path, None)
        self.left_bytes += 0 if book is None else book.stamp[0]
        if folder_synced:
            self._unsynced_deletes.clear()
        elif book is not None and book.is_listed:
            self._unsynced_deletes[path] = book

    @contextmanager
    def call(self, kind: str, life: int | None = None) -> Iterator[None]:
        """Wrap a change of the disk. The process may be killed before or after it.

        `life` is the incarnation of the process that opened the file.
        """
        life = self.incarnation if life is None else life
        self.refuse_if_dead(life)
        self._notify_call(f"before {kind}", life)
        with self._lock:
            self.refuse_if_dead(life)
            yield
        self._notify_call(f"after {kind}", life)

    def _notify_call(self, kind: str, life: int) -> None:
        try:
            self.on_call(kind)
        except BaseException:
            self.kill()
            raise
        self.refuse_if_dead(life)

    def sync(self, path: str, book: _FileState) -> None:
        low, spread = self.sync_s
        self.charge_time(low + self._random.random() * spread)
        if self.sync_fails != "never":
            if self.sync_fails == "once":
                self.sync_fails = "never"
            raise apsw.exception_for(apsw.SQLITE_IOERR_FSYNC)
        database = _database_of(path)
        files = [file for name, file in self._files.items() if _database_of(name) == database]
        counts = {file: file.synced_count + len(file.unsynced) for file in (book, *files)}
        sync = _RunningSync(self.clock() - _ROUNDING_S, book, counts)
        self._running_syncs.setdefault(database, []).append(sync)
        if not self._is_in_thread:
            self._finish_syncs(database)
        if not book.is_listed:
            self._unsynced_deletes.clear()
            for other in self._files.values():
                other.is_listed = True

    def refuse_if_dead(self, life: int) -> None:
        if self.dead or life != self.incarnation:
            raise Killed("the process that opened it was killed")

    def _detect_external_changes(self) -> None:
        """Detect changes that the product made without SQLite."""
        for path, book in list(self._files.items()):
            stamp = _stamp(path)
            if stamp == book.stamp:
                continue
            self._finish_syncs(path)
            self._unsynced_deletes.clear()
            if stamp is None:
                del self._files[path]
            else:
                book.adopt(stamp, Path(path).read_bytes())

    def _drop_wal_indexes(self) -> None:
        for path in self._files:
            Path(path + _WAL_INDEX).unlink(missing_ok=True)


class SimulatedFile(apsw.VFSFile):
    """An open file of one node process. The WAL index's shared memory bypasses it."""

    state: _FileState

    def __init__(
        self,
        disk: NodeDisk,
        base: str,
        path: str,
        name: str | apsw.URIFilename | None,
        flags: list[int],
    ) -> None:
        self._disk = disk
        self._path = path
        self._incarnation = disk.incarnation
        self._closed = False
        super().__init__(base, name, flags)

    def xRead(self, amount: int, offset: int) -> bytes:
        self._disk.refuse_if_dead(self._incarnation)
        return super().xRead(amount, offset)

    def xWrite(self, data: Buffer, offset: int) -> None:
        with self._disk.call("write", self._incarnation):
            written = bytes(data)  # the buffer is SQLite's own, and gone after the call
            growth = max(offset + len(written) - self.state.stamp[0], 0)
            if self._disk.full or growth > self._disk.left_bytes:
                raise apsw.FullError("the simulated disk is full")
            writes, fault = [Write(offset, written)], self._disk.write_fault
            if fault and self._path.endswith(f"/{fault.file_name}") and fault.content in written:
                self._disk.write_fault = None
                writes = fault.distort(writes[0], super().xRead(len(written), offset))
            for write in writes:
                super().xWrite(write.data, write.offset)
                self.state.record_change(write, self._path)
            self._disk.left_bytes -= growth

    def xTruncate(self, newsize: int) -> None:
        with self._disk.call("truncate", self._incarnation):
            self._disk.left_bytes += self.state.stamp[0] - newsize
            super().xTruncate(newsize)
            self.state.record_change(Truncate(newsize), self._path)

    def xSync(self, flags: int) -> None:
        with self._disk.call("sync", self._incarnation):
            self._disk.sync(self._path, self.state)

    def xFileSize(self) -> int:
        self._disk.refuse_if_dead(self._incarnation)
        return super().xFileSize()

    def xLock(self, level: int) -> None:
        self._disk.refuse_if_dead(self._incarnation)
        super().xLock(level)

    def xClose(self) -> None:
        if not self._closed:
            self._closed = True
            self._disk.on_closed(self._incarnation)
        super().xClose()


class _FileState:
    """A file's durable content and its later changes. `listed`: its folder entry is durable."""

    def __init__(self, stamp: Stamp, durable: bytes, *, listed: bool = True) -> None:
        self.stamp = stamp
        self.durable = bytearray(durable)
        self.is_listed = listed
        self.unsynced: list[Write | Truncate] = []
        self.synced_count = 0  # of the changes before those

    def adopt(self, stamp: Stamp, content: bytes) -> None:
        self.stamp = stamp
        self.durable = bytearray(content)
        self.is_listed = True
        self.unsynced = []

    def record_change(self, change: Write | Truncate, path: str) -> None:
        self.unsynced.append(change)
        stamp = _stamp(path)
        if stamp is not None and stamp[2] == self.stamp[2]:  # the same inode
            self.stamp = stamp  # otherwise it was replaced, which the next open detects

    def sync(self, change_count: int) -> None:
        """Make the file's first `change_count` changes durable."""
        new_count = change_count - self.synced_count
        for change in self.unsynced[:new_count]:
            change.apply_to(self.durable)
        del self.unsynced[:new_count]
        self.synced_count = change_count

    def content_after_power_loss(self, random: Random) -> bytes:
        """Return a random content that a power loss could leave."""
        if random.random() < 0.5:  # writes reached the disk in order
            chosen = self.unsynced[: random.randint(0, len(self.unsynced))]
        else:
            share = random.random()
            chosen = [change for change in self.unsynced if random.random() < share]
        image = bytearray(self.durable)
        for number, change in enumerate(chosen, 1):
            is_torn = number == len(chosen) and random.random() < 0.5
            if is_torn and isinstance(change, Write) and change.data:
                change = change.torn(random)
            change.apply_to(image)
        return bytes(image)


Stamp = tuple[int, int, int]
"""Size, modification time and inode, which together identify a file's content."""


def _database_of(path: str) -> str:
    return path.removesuffix("-wal").removesuffix("-journal")


def _stamp(path: str) -> Stamp | None:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_size, status.st_mtime_ns, status.st_ino


def _replace(path: str, content: bytes) -> Stamp:
    """Replace a file with a new inode. Open handles keep seeing the old one."""
    fresh = Path(path + ".fresh")
    fresh.write_bytes(content)
    os.replace(fresh, path)
    stamp = _stamp(path)
    assert stamp is not None, "it was written just now"
    return stamp
