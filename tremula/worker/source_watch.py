"""Notice changes of the user's Python files, for `--reload`."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tremula.runtime.supervisor.source_files import has_changed_since, remove_bytecode


class SourceWatch:
    """Covers whole folders, because a function may import its neighbours only when it runs."""

    def __init__(self) -> None:
        self._folders: set[Path] = set()
        self._times: dict[Path, int | None] = {}  # of modification; None if it is unknown
        self._contents: dict[Path, bytes | None] = {}  # from before the current load
        self._load_began_ns = 0

    def has_changed(self) -> bool:
        current = self._read_times()
        self._ignore_rewrites(current)
        return current != self._times

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Surround a load. Only the changes after its start count from now on."""
        self._load_began_ns = time.time_ns()
        current = self._read_times()
        remove_bytecode(path for path, _ in current.items() - self._times.items())
        self._times = current
        self._contents = {path: _read(path) for path in current}
        try:
            yield
        finally:
            self._ignore_rewrites(self._read_times())
            self._contents = {}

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

    def _ignore_rewrites(self, current: dict[Path, int | None]) -> None:
        """An import that generates the same file each time must not cause endless reloads."""
        for path, modified_ns in current.items() - self._times.items():
            if path in self._contents and self._contents[path] == _read(path):
                self._times[path] = modified_ns

    def _read_times(self) -> dict[Path, int | None]:
        times: dict[Path, int | None] = {}
        for folder in _with_subpackages(self._folders):
            for path in folder.glob("*.py"):
                with suppress(OSError):  # an editor is replacing it
                    times[path] = path.stat().st_mtime_ns
        return times


def _read(path: Path) -> bytes | None:
    with suppress(OSError):
        return path.read_bytes()
    return None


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
