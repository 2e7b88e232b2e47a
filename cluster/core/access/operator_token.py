"""The operator token in a node's data directory.

It admits anyone who can read that directory, since they can read the data anyway. This keeps
operators from locking themselves out of a cluster without certificates. The file lasts as long as
the directory. An operator may copy one file to all nodes of a cluster, as `cluster dev` does.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from cluster.core.machine.access.secrets import parse_token
from cluster.core.system.private_files import open_private

FILE: Final = "operator-token"


def read_token(directory: Path) -> str | None:
    """Return the directory's token, or None if it is missing or invalid."""
    try:
        token = (directory / FILE).read_text().strip()
    except OSError, UnicodeDecodeError:
        return None
    return None if parse_token(token) is None else token


def ensure(directory: Path, make: Callable[[], str]) -> str:
    """Return the directory's token, creating one if necessary."""
    token = read_token(directory)
    if token is None:
        token = make()
        write(directory, token)
    return token


def write(directory: Path, token: str) -> None:
    """Write the token file so that only its owner can access it."""
    path = directory / FILE
    path.unlink(missing_ok=True)
    with open(path, "x", opener=open_private) as file:
        file.write(f"{token}\n")
