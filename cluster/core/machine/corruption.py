"""Classify SQLite errors on `state.db`: a corrupt file, a disk failure, or a bug.

SQLite's exceptions are translated only here.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw
import msgpack

from cluster.core.raft.log import LOCKED, StorageFailed

RECOVERY_ADVICE = (
    "Stop this node, move its data directory away, remove the node from the cluster and add it "
    "again with `cluster member replace`; it then gets the state from its peers."
)
REPAIR_ADVICE = (
    "A node repairs its state from a majority of its peers. Without them, restore a backup. If "
    "another SQLite program has opened the file, `cluster node recover --ignore-checksums` brings "
    "it back. See `cluster docs runbooks/damaged-state`."
)
SYMPTOMS: Final = (
    apsw.Error, msgpack.UnpackException, ArithmeticError, AssertionError, AttributeError,
    LookupError, TypeError, ValueError,
)  # fmt: skip
"""The errors that malformed rows can cause. A bug can cause them too."""


class CorruptState(Exception):
    """`state.db` is damaged.

    Raising it while the state is opened, or in any task, makes the node discard its state
    (cluster/core/node/repair.py). A mere check passes it to `Comparisons.report_damage` instead.
    """

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"{path or 'the state in memory'} is corrupt: {detail}. {REPAIR_ADVICE}")
        self.path = path
        self.detail = detail


class UnreadablePage(CorruptState):
    """A page fails its checksum. Any query that needs it fails too, so none gets a wrong result."""


class UnsupportedState(Exception):
    """`state.db` is intact, but this release cannot use it."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} {reason}")
        self.path = path


_REFUSED = (
    apsw.FullError,
    apsw.IOError,
    apsw.CantOpenError,
    apsw.ReadOnlyError,
    apsw.PermissionsError,
)


@contextmanager
def translate_errors(path: str | Path) -> Iterator[None]:
    """Translate SQLite errors in the block with `storage_error`."""
    try:
        yield
    except apsw.Error as error:
        raise storage_error(str(path), error) from error


def find_damage(error: BaseException, path: str | Path) -> CorruptState | None:
    """Return the damage to the state at `path` that an error, or any in a group, stands for."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, (find_damage(each, path) for each in error.exceptions)), None)
    found = storage_error(str(path), error) if isinstance(error, apsw.Error) else error
    return found if isinstance(found, CorruptState) else None


def storage_error(path: str, error: apsw.Error) -> Exception:
    """Return the exception to raise for `error`, which is `error` itself if it indicates a bug."""
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return CorruptState(path, str(error))
    # The checksum VFS returns this code for a page with a wrong checksum.
    if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA:
        return UnreadablePage(path, "the checksum of a page does not match")
    if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHORT_READ:
        return CorruptState(path, "its write-ahead file is truncated")
    if isinstance(error, apsw.BusyError):
        return StorageFailed(path, LOCKED)
    if isinstance(error, _REFUSED):
        return StorageFailed(path, str(error))
    return error
