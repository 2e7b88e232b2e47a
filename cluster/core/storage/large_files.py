"""Delete large files without blocking the event loop.

The file system frees a deleted file when its last descriptor is closed, which takes about a second
per few gigabytes.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

LARGE_BYTES: Final = 16 << 20


@contextmanager
def freed_in_thread(*files: Path | int) -> Iterator[None]:
    """Keep paths or descriptors open while the block deletes them, and close them in a thread."""
    kept, has_large = ExitStack(), False
    for file in files:
        with suppress(OSError):
            if os.stat(file).st_size >= LARGE_BYTES:
                # Closing an O_PATH descriptor releases none of SQLite's locks.
                descriptor = os.dup(file) if isinstance(file, int) else os.open(file, os.O_PATH)
                kept.callback(os.close, descriptor)
                has_large = True
    try:
        yield
    finally:
        if has_large:
            threading.Thread(target=kept.close, name="free files", daemon=True).start()
