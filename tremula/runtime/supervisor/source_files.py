"""Keep a reload, on a node or in a worker, from missing a change of a source file."""

import os
from collections.abc import Iterable
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path


def has_changed_since(path: Path, wall_ns: int) -> bool:
    """Check whether a file may have been written, moved into place or removed since a time.

    This is for a file that only a load has revealed, so that its earlier state is unknown. The
    modification time would not do, because `mv` and `rsync` preserve it.
    """
    for each in (path, *path.parents):
        with suppress(OSError):
            return max(each.stat().st_ctime_ns, each.lstat().st_ctime_ns) >= wall_ns
    return False


def remove_bytecode(paths: Iterable[Path]) -> None:
    """Remove the cache of changed modules. Python misses a second change within one second."""
    for path in paths:
        if path.suffix == ".py":
            with suppress(OSError):
                os.unlink(cache_from_source(path))
