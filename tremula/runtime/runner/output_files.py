"""Let all processes write to the files that the code opens on import, as one process would.

A fork inherits them. A process that imports the code again would truncate them and repeat their
headers. Its import therefore writes to stand-ins, which the first import's files then replace.
"""

import builtins
import fcntl
import io
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from typing import IO, Any, Final

from tremula.runtime.calls.logs import log
from tremula.runtime.processes.process_tree import ProcessTree
from tremula.runtime.runner import FILES_VARIABLE
from tremula.runtime.runner.live_objects import classes, instances

COMPRESSORS: Final = ("gzip.GzipFile", "bz2.BZ2File", "lzma.LZMAFile", "compression.zstd.ZstdFile")
_LAYERS: Final = ("io.TextIOWrapper", "io.BufferedWriter", "io.BufferedRandom", "io.FileIO")

FileId = tuple[int, int]  # the device and the inode


def file_id(file: Any) -> FileId | None:
    """Identify a regular file by its path, descriptor or object. Return None for anything else."""
    with suppress(Exception):  # it may be closed, or wrap an object of the user's
        status = os.stat(file.fileno() if isinstance(file, io.IOBase) else file)
        if stat.S_ISREG(status.st_mode):
            return status.st_dev, status.st_ino
    return None


def open_descriptors() -> set[int]:
    """One of these is the listing's own, and is closed again."""
    return set(map(int, os.listdir("/dev/fd")))


def written_files() -> tuple[list[Any], list[Any]]:
    """Return each layer of the plain and of the compressed files that are open for writing."""
    descriptors = {}
    for file in instances(*_LAYERS, *COMPRESSORS):
        with suppress(ValueError):  # another thread has just closed it
            if file_id(file) and file.writable() and file.fileno() > 2:
                descriptors[file] = file.fileno()
    compressors = classes(*COMPRESSORS)
    compressed = {descriptors[file] for file in descriptors if isinstance(file, compressors)}
    return (
        [file for file in descriptors if descriptors[file] not in compressed],
        [file for file in descriptors if descriptors[file] in compressed],
    )


def flush(files: Iterable[Any]) -> None:
    for file in files:
        try:
            file.flush()
        except ValueError:  # it is closed or detached
            pass
        except Exception as error:
            log.error("cannot write to %r: %s", file, error)


def end_streams(compressed: list[Any]) -> None:
    """Write the trailers of compressed files."""
    flush(compressed)
    for file in compressed:
        if isinstance(file, classes(*COMPRESSORS)):
            file.close()
    flush(compressed)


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
        if _has_subprocess():  # that of a later import might inherit a stand-in, and keep it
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
        """Readers of the compressed formats take several streams in a row for one."""
        close()
        stand_in = self._stand_ins.pop(real_id, None)
        if stand_in is not None:
            with stand_in, open(os.dup(self.descriptors[real_id]), "wb") as real:
                fcntl.lockf(real, fcntl.LOCK_EX)
                stand_in.seek(0)
                shutil.copyfileobj(stand_in, real)


@cache
def shared_files() -> SharedFiles:
    return SharedFiles()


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
    """Include the copies that the import has made, as for its standard output."""
    stand_in_id = file_id(stand_in)
    stand_in.close()
    for descriptor in open_descriptors():
        if file_id(descriptor) == stand_in_id:
            os.dup2(real, descriptor, os.get_inheritable(descriptor))


def _has_subprocess() -> bool:
    return any(ProcessTree(lambda process: process.parent == os.getpid()).members())
