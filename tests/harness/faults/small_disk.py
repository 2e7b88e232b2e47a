"""A disk for one node's data directory that a test can fill.

If the user may mount a tmpfs, a ballast file fills it. Otherwise a file size limit on the node's
process has the same effect on its database.
"""

import os
import resource
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.harness.processes import RealNode
from tests.harness.waiting import until_sync

DISK_BYTES: Final = 96 << 20
LEFT_BYTES: Final = 256 << 10


class SmallDisk:
    """Use `path` as a node's data directory, before the node starts."""

    def __init__(self, path: Path, mounted: bool) -> None:
        self.path = path / "data"
        self._ballast = path / "ballast"
        self._mounted = mounted

    @property
    def is_mounted(self) -> bool:
        """Whether this is a separate file system, which reports its free space."""
        return self._mounted

    def fill(self, node: RealNode | None, left_bytes: int = LEFT_BYTES) -> None:
        """Leave only `left_bytes` free."""
        if not self._mounted:
            assert node is not None, "without a file system, the limit is set on its process"
            # The limit applies to the offset of each write. One above the current sizes would take
            # long to reach, because the write-ahead files are reused instead of growing.
            _, hard = resource.prlimit(node.pid, resource.RLIMIT_FSIZE)
            resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (left_bytes, hard))
            return
        # A node stops if its next checkpoint does not fit, and this disk's reserve is small.
        if left_bytes > LEFT_BYTES:
            until_sync(lambda: self._pending_growth_bytes() < 1 << 20)
        stats = os.statvfs(self._ballast.parent)
        with self._ballast.open("wb") as ballast:
            ballast.write(b"\0" * (stats.f_bavail * stats.f_bsize - left_bytes))

    def _pending_growth_bytes(self) -> int:
        """Return by how much checkpoints will enlarge the state files on this disk."""
        growth = 0
        for index in self._ballast.parent.rglob("state.db-shm"):
            # https://sqlite.org/walformat.html#the_wal_index_header
            page_bytes, _, pages = struct.unpack_from("=HII", index.read_bytes(), 14)
            growth += max(0, pages * page_bytes - index.with_name("state.db").stat().st_size)
        return growth

    def clear(self) -> None:
        """Free the space. A file size limit has already ended with the process."""
        self._ballast.unlink(missing_ok=True)


@contextmanager
def small_disk(path: Path) -> Iterator[SmallDisk]:
    """Create the directory `path` and provide a small disk there."""
    path.mkdir()
    size = f"size={DISK_BYTES}"
    mount = ["mount", "-t", "tmpfs", "-o", size, "tmpfs", str(path)]
    allowed = os.geteuid() == 0 and shutil.which("mount") is not None
    mounted = allowed and subprocess.run(mount, capture_output=True).returncode == 0
    try:
        yield SmallDisk(path, mounted)
    finally:
        if mounted:
            # Lazy, because a handler host of the killed node may still be exiting.
            subprocess.run(["umount", "--lazy", str(path)], check=True)
