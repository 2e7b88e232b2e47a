"""The token in a node's data directory: it lets in whoever can read that, for he can read the data.

So nobody locks himself out of a cluster without certificates. The file lives as long as the
directory; an operator may copy one to all nodes of a cluster, as `cluster dev` does.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from cluster.access.secrets import take_apart
from cluster.private_files import open_private

FILE: Final = "operator-token"


def token_of(directory: Path) -> str | None:
    """The token that is there, if it is one."""
    try:
        token = (directory / FILE).read_text().strip()
    except (OSError, UnicodeDecodeError):
        return None
    return None if take_apart(token) is None else token


def ensure(directory: Path, make: Callable[[], str]) -> str:
    """The token that is there, or a new one."""
    token = token_of(directory)
    if token is None:
        token = make()
        write(directory, token)
    return token


def write(directory: Path, token: str) -> None:
    """Write the file, for its owner alone."""
    path = directory / FILE
    path.unlink(missing_ok=True)
    with open(path, "x", opener=open_private) as file:
        file.write(f"{token}\n")
