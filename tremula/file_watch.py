"""Notice changes of files by polling: hooks, templates, a worker's code and certificates.

`stat` follows symbolic links, so writing in place, renaming, and Kubernetes' swap of a linked
directory are all noticed.
"""

import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final, NamedTuple

REWRITES_MAX: Final = 3
"""A file that changes during this many loads in a row is taken for one that the import writes."""


class Stamp(NamedTuple):
    inode: int
    size_bytes: int = 0
    modified_ns: int = 0
    is_regular: bool = True
    status_changed_ns: int = 0  # only on request


type Stamps = Mapping[str, Stamp | None]  # by path; None for a file that does not exist

_UNKNOWN: Final = Stamp(inode=-1)  # differs from the stamp of any file


class FileWatch:
    """Knows the files as the last load has read them, and misses no change during a load."""

    def __init__(self, stamps: Stamps | None = None) -> None:
        self.known = dict(stamps or {})
        self._last_polled: Stamps = self.known
        self._load_began_ns: int | None = None  # None between loads
        self._rewrites: dict[str, int] = {}  # during how many loads in a row each has changed

    def changed(self, stamps: Stamps) -> list[str]:
        """Return the files that are not as known, except those that the current load generates."""
        return [path for path in differing(self.known, stamps) if not self._is_generated(path)]

    def has_settled_change(self, stamps: Stamps) -> bool:
        """Return whether files have changed, and then stayed the same since the previous poll.

        This avoids a load in the middle of writing several files, or one file in pieces.
        """
        is_settled = stamps == self._last_polled
        self._last_polled = stamps
        return is_settled and bool(self.changed(stamps))

    def begin_load(self, stamps: Stamps, wall_ns: int) -> None:
        """Take the stamps and the time from just before a load."""
        self.known = dict(stamps)
        self._load_began_ns = wall_ns

    def add_revealed(self, stamps: Stamps) -> None:
        """Add the files that only the current load has revealed."""
        for path in stamps.keys() - self.known.keys():
            is_missed = _has_changed_since(Path(path), self._load_began_ns or 0)
            self.known[path] = _UNKNOWN if is_missed else stamps[path]

    def end_load(self, stamps: Stamps) -> list[str]:
        """Take the stamps from after a load. What has changed meanwhile stays `changed`.

        An import that writes a watched file would so cause endless loads. Return such files, whose
        change is ignored.
        """
        self.add_revealed(stamps)
        changed = differing(self.known, read_stamps(self.known))
        generated = [path for path in changed if self._is_generated(path)]
        self.known = {**stamps, **{path: _UNKNOWN for path in changed if path not in generated}}
        self._last_polled = self.known
        self._rewrites = {path: self._rewrites.get(path, 0) + 1 for path in changed}
        self._load_began_ns = None
        return generated

    def _is_generated(self, path: str) -> bool:
        return self._load_began_ns is not None and self._rewrites.get(path, 0) + 1 >= REWRITES_MAX


def read_stamps(paths: Iterable[str | Path], *, with_status: bool = False) -> Stamps:
    """Return the files' stamps. `with_status` also notices `chmod`, and a write that keeps both
    the size and the modification time."""
    return {str(path): _read_stamp(path, with_status) for path in paths}


def differing(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """Return the keys whose values differ, in order. A missing key counts as None."""
    return [name for name in sorted({*before, *after}) if before.get(name) != after.get(name)]


def remove_bytecode(paths: Iterable[str]) -> None:
    """Remove the cache of changed modules. Python misses a second change within one second."""
    for path in paths:
        if path.endswith(".py"):
            with suppress(OSError):
                os.unlink(cache_from_source(path))


def _read_stamp(path: str | Path, with_status: bool) -> Stamp | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    stamp = Stamp(found.st_ino, found.st_size, found.st_mtime_ns, stat.S_ISREG(found.st_mode))
    return stamp._replace(status_changed_ns=found.st_ctime_ns) if with_status else stamp


def _has_changed_since(path: Path, wall_ns: int) -> bool:
    """Check whether a file may have been written, moved into place or removed since a time.

    The modification time would not do, because `mv` and `rsync` preserve it.
    """
    for each in (path, *path.parents):
        with suppress(OSError):
            return max(each.stat().st_ctime_ns, each.lstat().st_ctime_ns) >= wall_ns
    return False
