"""Notice changes of the user's Python files, for `--reload`.

It polls modification times, and compares them with those at the start of the last load. A file that
the import itself rewrites would cause endless reloads. So one that changes during several loads in
a row counts as generated, and its changes during a load are ignored.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tremula.runtime.calls.logs import log
from tremula.runtime.supervisor.source_files import (
    RewriteCounter,
    has_changed_since,
    remove_bytecode,
)


class SourceWatch:
    """Covers whole folders, because a function may import its neighbours only when it runs."""

    def __init__(self) -> None:
        self._folders: set[Path] = set()
        self._times: dict[Path, int | None] = {}  # of modification; None if it is unknown
        self._rewrites = RewriteCounter()
        self._is_loading = False
        self._load_began_ns = 0

    def has_changed(self) -> bool:
        changed = self._changed(self._read_times())
        return any(not (self._is_loading and self._rewrites.is_generated(each)) for each in changed)

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Surround a load. Only the changes after its start count from now on."""
        self._load_began_ns = time.time_ns()
        current = self._read_times()
        remove_bytecode(self._changed(current))
        self._times = current
        self._is_loading = True
        try:
            yield
        finally:
            self._is_loading = False
            self._count_rewrites()

    def watch(self, files: Iterable[bytes]) -> None:
        """Watch the folders of the modules that the current load has imported."""
        modules = [Path(os.fsdecode(each)) for each in files]
        self._folders = {each.parent for each in modules}
        current = self._read_times()
        removed = {each for each in modules if each.parent.is_dir() and not each.exists()}
        for path in (current.keys() | removed) - self._times.keys():
            if has_changed_since(path, self._load_began_ns):  # the load may have missed that
                self._times[path] = None
            elif path in current:
                self._times[path] = current[path]

    def _count_rewrites(self) -> None:
        current = self._read_times()
        changed = self._changed(current) & current.keys()
        for path in filter(self._rewrites.is_generated, changed):
            log.warning("%s changes during each load, so that causes no further one", path)
            self._times[path] = current[path]
        self._rewrites.end_load(changed)

    def _changed(self, current: dict[Path, int | None]) -> set[Path]:
        return {path for path, _ in current.items() ^ self._times.items()}

    def _read_times(self) -> dict[Path, int | None]:
        times: dict[Path, int | None] = {}
        for folder in _with_subpackages(self._folders):
            for path in folder.glob("*.py"):
                with suppress(OSError):  # an editor is replacing it
                    times[path] = path.stat().st_mtime_ns
        return times


def _with_subpackages(folders: Iterable[Path]) -> set[Path]:
    found: set[Path] = set()
    pending = list(folders)
    while pending:
        folder = pending.pop().resolve()
        if folder not in found:
            found.add(folder)
            with suppress(OSError):  # it is being removed
                pending += [each.parent for each in folder.glob("*/__init__.py")]
    return found
