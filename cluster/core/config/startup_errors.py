"""Report a resource that this machine cannot provide with the configuration key that names it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from hooks.configuration.terms import Path, Problem


class UnusableResource(OSError):
    """The configuration cannot be used on this machine. `problem` has the key and the reason."""

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(error.errno, error.strerror or str(error))
        self.problem = Problem(path, str(self.strerror))


@contextmanager
def attribute_errors_to(*path: str) -> Iterator[None]:
    """Blame an OSError in the block on the key `path`.

    A temporary DNS failure is not a configuration error, and a restart may help.
    """
    try:
        yield
    except OSError as error:
        if error.errno == socket.EAI_AGAIN:
            raise
        raise UnusableResource(path, error) from error
