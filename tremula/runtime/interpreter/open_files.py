"""Find and flush the files that are open for writing, which `os._exit` and `os.fork` do not do."""

import logging
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from tremula.runtime.interpreter.live_objects import classes, instances

log: Final = logging.getLogger("tremula.jobs")
_COMPRESSORS: Final = ("gzip.GzipFile", "bz2.BZ2File", "lzma.LZMAFile", "compression.zstd.ZstdFile")
_LAYERS: Final = ("io.TextIOWrapper", "io.BufferedWriter", "io.BufferedRandom", "io.FileIO")


def _is_regular(file: Any) -> bool:
    with suppress(Exception):  # it may be closed, or wrap an object of the user's
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    return False


def written_files() -> tuple[list[Any], list[Any]]:
    """Return each layer of the plain and of the compressed files that are open for writing."""
    descriptors = {}
    for file in instances(*_LAYERS, *_COMPRESSORS):
        with suppress(ValueError):  # another thread has just closed it
            if _is_regular(file) and file.writable() and file.fileno() > 2:
                descriptors[file] = file.fileno()
    compressors = classes(*_COMPRESSORS)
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
        if isinstance(file, classes(*_COMPRESSORS)):
            file.close()
    flush(compressed)
