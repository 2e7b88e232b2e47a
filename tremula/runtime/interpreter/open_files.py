"""Find and flush the files that are open for writing, which `os._exit` and `os.fork` do not do."""

import io
import logging
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from tremula.runtime.interpreter.live_objects import classes, instances

log: Final = logging.getLogger("tremula.jobs")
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
