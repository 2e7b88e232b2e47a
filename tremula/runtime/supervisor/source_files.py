"""Keep a reload, on a node or in a worker, from missing a change of a source file."""

import os
from collections.abc import Iterable
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

REWRITES_MAX: Final = 3
"""A file that changes during this many loads in a row is taken for one that the import writes."""


class RewriteCounter:
    """Keeps an import that generates a watched file from causing endless reloads."""

    def __init__(self) -> None:
        self._counts: dict[Path, int] = {}  # during how many loads in a row each has changed

    def is_generated(self, path: Path) -> bool:
        """Return whether a change of this file during the current load is ignored."""
        return self._counts.get(path, 0) + 1 >= REWRITES_MAX

    def end_load(self, changed: Iterable[Path]) -> None:
        """Count the files that have changed during a load."""
        self._counts = {path: self._counts.get(path, 0) + 1 for path in changed}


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
