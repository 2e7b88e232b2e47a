"""The file of a snapshot, as its sender reads it and as its receiver writes it."""

import errno
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.core.machine import state
from cluster.core.raft.log import StorageFailed
from cluster.core.raft.membership import Membership
from cluster.core.storage.divergence import ComparisonVerdict
from cluster.core.storage.large_files import freed_in_thread, sync_data
from cluster.core.system.private_files import open_private

INCOMING_SYNC_BYTES = 8 << 20
"""A snapshot is synced as it arrives, because one fsync of gigabytes would stall the node."""


def open_verified(path: Path, verdict: ComparisonVerdict, on_step: Callable[[], None]) -> Snapshot:
    """Check what the hash of a copy does not cover. If a peer agreed, it covers all rows."""

    def is_interrupted() -> bool:
        on_step()
        return False

    with state.connected(path) as copy:
        copy.set_progress_handler(is_interrupted, 20_000)
        state.verify_structure(copy, with_indexes=not verdict.has_agreeing_peer)
        if not verdict.has_agreeing_peer:
            state.verify_events(copy)
    return Snapshot(path, verdict.is_confirmed)


class Snapshot:
    """An open copy of the state, for a peer or a backup."""

    def __init__(self, path: Path, is_confirmed: bool) -> None:
        self.is_confirmed = is_confirmed
        with state.connected(path) as copy:
            self.meta = meta = state.load(copy)
            self.entry_version = state.entry_version(copy)
            self._page_bytes = int(copy.pragma("page_size"))
        self.index, self.term = meta.applied_index, meta.applied_term
        self.members = Membership.decode(meta.members)
        self._file = path.open("rb")
        self.size = os.fstat(self._file.fileno()).st_size
        weakref.finalize(self, self._file.close)  # a node can fail during the transfer

    def read(self, offset: int, size: int) -> bytes:
        """Return some bytes of the copy, after verifying the whole pages that contain them.

        Raises OSError, also for a damaged page. A backup or a transfer would not notice that
        damage, because it computes its digest from these bytes.
        """
        skipped = offset % self._page_bytes
        end = min(offset + size + -(offset + size) % self._page_bytes, self.size)
        length = max(0, end - offset + skipped)
        pages = os.pread(self._file.fileno(), length, offset - skipped)
        if len(pages) < length or (pages and not state.are_pages_intact(pages, self._page_bytes)):
            raise OSError(errno.EIO, "the copy of the state was damaged on the disk")
        return pages[skipped : skipped + size]

    def close(self) -> None:
        if not self._file.closed:
            with freed_in_thread(self._file.fileno()):
                self._file.close()


class FileSink:
    """Writes an incoming snapshot to a file."""

    def __init__(self, path: Path, install: Callable[[], None]) -> None:
        self._path = path
        self.install = install
        self._unsynced_bytes = 0
        with self._writing():
            self._file = open(path, "wb", opener=open_private)  # noqa: SIM115 - until sealed
        weakref.finalize(self, self._file.close)  # a node can fail during the transfer

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageFailed(str(self._path), str(error)) from error

    def write(self, data: bytes) -> None:
        with self._writing():
            self._file.write(data)
            self._unsynced_bytes += len(data)
            if self._unsynced_bytes >= INCOMING_SYNC_BYTES:
                self._unsynced_bytes = 0
                sync_data(self._file.fileno())

    def seal(self) -> None:
        with self._writing():
            self._file.flush()
            os.fsync(self._file.fileno())
            self._file.close()

    def discard(self) -> None:
        self._file.close()
        with freed_in_thread(self._path):
            self._path.unlink(missing_ok=True)
