"""Send an application's clients to the cluster of a test, without a change to the application."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tremula.client.connection import environment
from tremula.client.connection.connector import Connector

HOST: Final = "127.0.0.1"
_VARIABLES: Final = (
    environment.ENDPOINTS, environment.CA, environment.CERTIFICATE, environment.KEY,
    environment.TOKEN, environment.TOKEN_FILE,
)  # fmt: skip


@contextmanager
def redirect_clients(port: int) -> Iterator[None]:
    """Redirect all clients of this process, and those of child processes that use TREMULA_*."""
    if Connector.redirection is not None:
        raise RuntimeError("another FakeCluster or LocalCluster is open: use one at a time")
    saved = {name: os.environ.pop(name) for name in _VARIABLES if name in os.environ}
    os.environ[environment.ENDPOINTS] = f"{HOST}:{port}"
    Connector.redirection = (HOST, port)
    try:
        yield
    finally:
        Connector.redirection = None
        os.environ.pop(environment.ENDPOINTS, None)
        os.environ.update(saved)


@contextmanager
def with_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable during a block."""
    previous = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        os.environ.pop(name, None)
        if previous is not None:
            os.environ[name] = previous
