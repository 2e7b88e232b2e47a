"""Let all processes write to the files that the code opens on import, as one process would.

Consider `out = open("report.csv", "w")` and a header line at the top of a user's module. A fork
inherits that file. But a process that imports the module again would truncate it and repeat the
header. So:

- After the first import, `share` collects the descriptors, which later processes inherit.
- During a later import, `open` returns a temporary file for such a path: a *stand-in*.
- `end_import` then points the stand-in's descriptors at the real file, with `dup2`.

Compressed streams must not interleave. Each process therefore keeps writing to its stand-in, and
appends it to the real file when it is closed.
"""

import builtins
import fcntl
import io
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from typing import IO, Any, Final

from tremula.runtime.interpreter import FILES_VARIABLE
from tremula.runtime.interpreter.open_files import (
    FileId,
    end_streams,
    file_id,
    flush,
    written_files,
)
from tremula.runtime.processes.process_tree import ProcessTree

log: Final = logging.getLogger("tremula.jobs")


def open_descriptors() -> set[int]:
    """Return this process's descriptors, including the closed one that has listed them."""
    return set(map(int, os.listdir("/dev/fd")))


class SharedFiles:
    """The output files of the worker's first import. Create this before the code is imported."""

    def __init__(self) -> None:
        inherited = [int(each) for each in os.environ.pop(FILES_VARIABLE, "").split()]
        self.descriptors = {file_id(each): each for each in inherited}
        self._stand_ins: dict[FileId | None, IO[bytes]] = {}  # by the real file
        self._opened: list[tuple[IO[Any], FileId | None]] = []
        self._is_importing = True
        self._open_normally = builtins.open
        for descriptor in inherited:
            os.set_inheritable(descriptor, False)
        if inherited:
            _replace_open(self._open_normally, self._open)

    def end_import(self) -> None:
        """Replace the stand-ins, except for compressed streams, which must not interleave."""
        self._is_importing = False
        _replace_open(self._open, self._open_normally)
        plain, compressed = written_files()
        for file in (*plain, *compressed):
            if _is_shareable(file) and file_id(file) in self.descriptors and "w" in file.mode:
                log.warning('each import of the code empties %s: use the mode "a"', file.name)
        for real_id in {*map(file_id, plain + compressed)} - self._stand_ins.keys():
            self.descriptors.pop(real_id, None)  # it was opened anew, as by Django's settings
        flush(plain)
        # A stand-in with a compressed stream stays in use, and is appended when it is closed.
        spooled = set(map(file_id, compressed))
        for file, real_id in self._opened:
            if file_id(file) in spooled:
                close = partial(self._append_stand_in, real_id, file.close)
                file.close = close  # type: ignore[method-assign]
        self._opened.clear()
        for real_id, stand_in in self._stand_ins.items():
            if file_id(stand_in) not in spooled:
                _redirect(stand_in, self.descriptors[real_id])

    def share(self) -> list[int]:
        """Add this import's files, and return all descriptors. This closes compressed streams."""
        plain, compressed = written_files()
        flush(plain)
        # Share no new files if the import starts a subprocess. In a later import, that subprocess
        # might inherit a stand-in, which we could not redirect.
        if _has_subprocess():
            return list(self.descriptors.values())
        known = {*self.descriptors, *map(file_id, self._stand_ins.values())}
        replaced = []
        for file in (*plain, *compressed):
            if _is_shareable(file) and file_id(file) not in known:
                descriptor = os.dup(file.fileno())
                self.descriptors[file_id(file)] = descriptor
                if file in compressed and file.mode != "ab":
                    replaced.append(descriptor)
        self._stand_ins.clear()
        end_streams(compressed)
        for descriptor in replaced:  # each runner's stream begins with the same content
            os.ftruncate(descriptor, 0)
            # A reload opens the file again, while the old runners still have streams to add.
            fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
        return list(self.descriptors.values())

    def _open(self, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        """Replace `open`. Modules may keep a reference to this after the import."""
        is_output = "r" not in mode and "+" not in mode and not isinstance(file, int)
        real_id = file_id(file) if self._is_importing and is_output else None
        if real_id not in self.descriptors:
            return self._open_normally(file, mode, *args, **kwargs)
        if real_id not in self._stand_ins:
            self._stand_ins[real_id] = _temporary_file(beside=file)
        kwargs["opener"] = lambda *_: os.dup(self._stand_ins[real_id].fileno())
        opened = self._open_normally(file, mode, *args, **kwargs)
        self._opened.append((opened, real_id))
        return opened

    def _append_stand_in(self, real_id: FileId | None, close: Callable[[], None]) -> None:
        """Close a compressed stand-in, and append it. Readers accept concatenated streams."""
        close()
        stand_in = self._stand_ins.pop(real_id, None)
        if stand_in is not None:
            with stand_in, open(os.dup(self.descriptors[real_id]), "wb") as real:
                fcntl.lockf(real, fcntl.LOCK_EX)
                stand_in.seek(0)
                shutil.copyfileobj(stand_in, real)


def _replace_open(old: object, new: object) -> None:
    for module, name in ("builtins", "open"), ("io", "open"), ("bz2", "_builtin_open"):
        if getattr(sys.modules.get(module), name, None) == old:
            setattr(sys.modules[module], name, new)


def _is_shareable(file: Any) -> bool:
    return isinstance(file, io.FileIO) and not file.readable() and not isinstance(file.name, int)


def _temporary_file(*, beside: Any) -> IO[bytes]:
    try:
        return tempfile.TemporaryFile(dir=os.path.dirname(os.path.abspath(beside)))
    except OSError:
        return tempfile.TemporaryFile()


def _redirect(stand_in: IO[bytes], real: int) -> None:
    """Point every descriptor of a stand-in at the real file, including duplicates."""
    stand_in_id = file_id(stand_in)
    stand_in.close()
    for descriptor in open_descriptors():
        if file_id(descriptor) == stand_in_id:
            os.dup2(real, descriptor, os.get_inheritable(descriptor))


def _has_subprocess() -> bool:
    return any(ProcessTree(lambda process: process.parent == os.getpid()).members())
