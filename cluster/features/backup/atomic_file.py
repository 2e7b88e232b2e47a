"""Write a private file that appears complete or not at all."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.core.system.private_files import open_private, sync_directory

PARTIAL_SUFFIX: Final = ".partial"
SYNC_BYTES: Final = 16 << 20  # one large fsync would delay those of a Raft log on the same disk


class AtomicFile:
    """A new file that replaces `path` on `commit`. Its methods block, and raise OSError.

    Until then it has no name, so even a killed process leaves nothing behind. On a file system that
    cannot do that, it is a hidden file next to `path`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial = path.with_name(f".{path.name[:100]}.{os.urandom(4).hex()}{PARTIAL_SUFFIX}")
        self._unsynced = 0
        descriptor = None
        if hasattr(os, "O_TMPFILE") and os.path.isdir("/proc/self/fd"):
            with suppress(OSError):
                descriptor = open_private(path.parent, os.O_TMPFILE | os.O_WRONLY)
        self._is_named = descriptor is None
        target = self._partial if descriptor is None else descriptor
        self._file = open(target, "xb", opener=open_private)  # noqa: SIM115 - until `close`

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._sync()

    def commit(self) -> None:
        """Make the content durable, and then the name."""
        self._sync()
        if not self._is_named:
            # A directory descriptor, though unused, makes Python follow the link in /proc.
            descriptor = self._file.fileno()
            os.link(f"/proc/self/fd/{descriptor}", self._partial, src_dir_fd=descriptor)
        self._file.close()
        os.replace(self._partial, self._path)
        with suppress(PermissionError):  # on Windows, and in a directory that we cannot read
            sync_directory(self._path.parent)

    def close(self) -> None:
        """Discard the file, unless it was committed."""
        with suppress(OSError):  # a full disk refuses the buffered rest
            self._file.close()
        self._partial.unlink(missing_ok=True)

    def _sync(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._unsynced = 0
