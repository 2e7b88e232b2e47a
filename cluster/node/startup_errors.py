"""What the configuration names and this machine does not have: said with the key that names it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from hooks.configuration.terms import Path, Problem


class Unusable(OSError):
    """A node cannot run by its configuration here; `problem` has the key and the reason."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(error.errno, error.strerror or str(error))
        self.problem = Problem(path, str(self.strerror))


@contextmanager
def named_by(*path: str) -> Iterator[None]:
    """What the system refuses in the block is the fault of this key; a name server that is away is
    nobody's, and starting again may help."""
    try:
        yield
    except OSError as error:
        if error.errno == socket.EAI_AGAIN:
            raise
        raise Unusable(path, error) from error
