"""Tell a copy of a data directory from the original.

The file `stamp` records which inode it is, and every start replaces it with a new one. A rename or
a change of owner keeps the inode. A copy has another, even if it is written over the existing file
after a later start. A snapshot of the whole file system is not detected.
"""

import ctypes
import fcntl
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.core.system.private_files import open_private

STAMP: Final = "stamp"
_LONG_BYTES: Final = struct.calcsize("l")
_FS_IOC_GETVERSION: Final = 0x80007601 | _LONG_BYTES << 16  # _IOR('v', 1, long)
_AT_EMPTY_PATH: Final = 0x1000  # from Linux's fcntl.h and stat.h
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_STATX_MASK_AND_BTIME: Final = struct.Struct("=I76x12s")


def is_copy(directory: Path) -> bool:
    """Return whether the directory was copied since its stamp was made. False without a stamp."""
    try:
        with (directory / STAMP).open("rb") as file:
            return file.read(256) != _describe(file.fileno())
    except FileNotFoundError:
        return False


def renew(directory: Path) -> None:
    """Replace the stamp. The caller syncs the directory. Raises OSError."""
    temporary = directory / f"{STAMP}.tmp"
    temporary.unlink(missing_ok=True)
    with open(temporary, "xb", opener=open_private) as file:
        file.write(_describe(file.fileno()))
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, directory / STAMP)


def _describe(descriptor: int) -> bytes:
    generation = _generation(descriptor) if sys.platform == "linux" else b""
    return f"inode {os.fstat(descriptor).st_ino} generation {generation.hex()}\n".encode()


def _generation(descriptor: int) -> bytes:
    """Return the inode's generation, because file systems reuse inode numbers immediately.

    Some file systems, such as overlayfs, have no generations. The creation time is used there.
    """
    with suppress(OSError):
        return fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(_LONG_BYTES))
    found = ctypes.create_string_buffer(_STATX_BYTES)  # stays zero if the call fails
    with suppress(AttributeError):  # the C library has no statx
        ctypes.CDLL(None).statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, found)
    mask, created = _STATX_MASK_AND_BTIME.unpack_from(found)
    return created if mask & _STATX_BTIME else b""
