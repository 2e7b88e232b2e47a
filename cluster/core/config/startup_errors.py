"""Report a resource that this machine cannot provide with the configuration key that names it."""

import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from hooks.configuration.terms import Path, Problem

_TEMPORARY = (
    errno.EADDRNOTAVAIL, errno.ENODEV, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM,
)  # fmt: skip


class UnusableResource(OSError):
    """The configuration cannot be used on this machine. `problem` has the key and the reason.

    `is_temporary` means that the machine may only not be ready: during a boot, addresses and their
    names appear late.
    """

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(error.errno, error.strerror or str(error))
        self.problem = Problem(path, str(self.strerror))
        is_unresolved = any(isinstance(each, socket.gaierror) for each in (error, error.__cause__))
        self.is_temporary = is_unresolved or error.errno in _TEMPORARY


@contextmanager
def attribute_errors_to(*path: str) -> Iterator[None]:
    """Blame an OSError in the block on the key `path`."""
    try:
        yield
    except OSError as error:
        raise UnusableResource(path, error) from error
