"""Create files and directories that only their owner can access, and report those that others can.

The mode is set when a file is created, so there is no moment at which another user could open it.
The umask stays as it is, because handlers inherit it. Existing files keep their mode.
"""

import os
from pathlib import Path


def open_private(path: str | Path, flags: int) -> int:
    """Open a file, which gets mode 0600 if it is new. Usable as the `opener` of `open`."""
    return os.open(path, flags, 0o600)


def write_private(path: Path, text: str) -> None:
    """Write a text file, which gets mode 0600 if it is new."""
    with open(path, "w", encoding="utf-8", opener=open_private) as file:
        file.write(text)


def make_private_directory(path: Path, *, exist_ok: bool = True) -> None:
    """Create a directory and its missing parents with mode 0700."""
    if not path.parent.exists():
        make_private_directory(path.parent)
    path.mkdir(0o700, exist_ok=exist_ok)


def create_private_database(path: str | Path) -> None:
    """Create an empty database file, unless it exists. Raise `apsw.CantOpenError` as SQLite would.

    SQLite would create it with mode 0644. It gives `-wal` and `-shm` the mode of the database.
    """
    import apsw  # slow to load, and most commands open no database

    # Closing a descriptor of an existing database would release this process's locks on it.
    if not os.path.exists(path):
        try:
            os.close(open_private(path, os.O_WRONLY | os.O_CREAT))
        except OSError as error:
            raise apsw.CantOpenError(f"unable to create the file: {error.strerror}") from error


def sync_directory(path: Path) -> None:
    """Make the names of a directory's files durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
