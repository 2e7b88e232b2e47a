"""Notice changes of the user's Python files, for `--reload`."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tremula.file_watch import FileWatch, Stamps, differing, read_stamps, remove_bytecode
from tremula.runtime.calls.logs import log


class SourceWatch:
    """Covers whole folders, because a function may import its neighbours only when it runs."""

    def __init__(self) -> None:
        self._folders: set[Path] = set()
        self._watch = FileWatch()

    def has_changed(self) -> bool:
        return bool(self._watch.changed(self._read_stamps()))

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Surround a load. Only the changes after its start count from now on."""
        began_ns = time.time_ns()
        stamps = self._read_stamps()
        remove_bytecode(differing(self._watch.known, stamps))
        self._watch.begin_load(stamps, began_ns)
        try:
            yield
        finally:
            for path in self._watch.end_load(self._read_stamps()):
                log.warning("%s changes during each load, so that causes no further one", path)

    def watch(self, files: Iterable[bytes]) -> None:
        """Watch the folders of the modules that the current load has imported."""
        modules = [Path(os.fsdecode(each)) for each in files]
        self._folders = {each.parent for each in modules}
        removed = [each for each in modules if each.parent.is_dir() and not each.exists()]
        self._watch.add_revealed({**self._read_stamps(), **read_stamps(removed)})

    def _read_stamps(self) -> Stamps:
        folders = _with_subpackages(self._folders)
        return read_stamps(path for folder in folders for path in folder.glob("*.py"))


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
