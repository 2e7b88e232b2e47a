"""Sync and delete large files without blocking the event loop.

The file system frees a deleted file when its last descriptor is closed, which takes about a second
per few gigabytes.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

LARGE_BYTES: Final = 16 << 20


def keep_open(path: Path, kept: ExitStack) -> None:
    """Keep a file from being freed until `kept` is closed. Raises OSError.

    This does nothing without O_PATH, as on macOS. Closing any other kind of descriptor would
    release SQLite's locks on a file that stays.
    """
    if hasattr(os, "O_PATH"):
        kept.callback(os.close, os.open(path, os.O_PATH))


def sync_data(descriptor: int) -> None:
    """Write a part of a large file to the disk, so that its final fsync is short."""
    getattr(os, "fdatasync", os.fsync)(descriptor)  # macOS has only fsync


@contextmanager
def freed_in_thread(*files: Path | int) -> Iterator[None]:
    """Keep paths or descriptors open while the block deletes them, and close them in a thread."""
    kept, has_large = ExitStack(), False
    for file in files:
        with suppress(OSError):
            if os.stat(file).st_size >= LARGE_BYTES:
                if isinstance(file, int):
                    kept.callback(os.close, os.dup(file))
                else:
                    keep_open(file, kept)
                has_large = True
    try:
        yield
    finally:
        if has_large:
            threading.Thread(target=kept.close, name="free files", daemon=True).start()
