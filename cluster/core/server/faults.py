"""Contain our own bugs: one in the code that serves a request fails that request, not the node.

Otherwise a client that retried the request would stop one node after the other.
"""

from collections.abc import Callable
from typing import Final

import apsw

from cluster.core.machine.corruption import CorruptState, storage_error
from cluster.core.raft.log import StorageFailed
from tremula.errors import TremulaError, unwrap_single

ContainFault = Callable[[str, Exception], TremulaError]
"""`Server.contain`: takes the name of a request and what it raised, returns the error to send."""

_FATAL: Final = (CorruptState, StorageFailed)


def is_storage_failure(error: BaseException) -> bool:
    """Check whether the disk or the state failed, which is no bug."""
    error = unwrap_single(error)
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_storage_failure, error.exceptions))
    if isinstance(error, apsw.Error):
        error = storage_error("", error)
    return isinstance(error, _FATAL)
