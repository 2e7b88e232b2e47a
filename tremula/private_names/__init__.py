"""The private names of asyncio and trio on which Tremula depends, and the checks for them.

Each module that uses some runs its check when it is imported, so a change cannot go unnoticed.
"""

import sys
from collections.abc import Iterable
from concurrent.futures import thread
from operator import attrgetter


def unsupported(library: str, what: str) -> ImportError:
    """Return the error for a library, given with its version, whose internals have changed."""
    return ImportError(
        f"Tremula does not support {library}: it depends on {what}, which is missing or has"
        " changed. Upgrade Tremula, or go back to the version that you used before"
    )


def require(library: str, owner: object, paths: Iterable[str]) -> None:
    """Raise ImportError unless an object has all of these dotted attributes."""
    for path in paths:
        try:
            attrgetter(path)(owner)
        except AttributeError as error:
            raise unsupported(library, f"the private name {path}") from error


def executor_call() -> str:
    """Return the qualified name of the function that a busy thread of asyncio's pool is in.

    It is not in `of_asyncio`, because asyncio is slow to import.
    """
    name = "_WorkItem.run"
    require(f"Python {sys.version.split()[0]}", thread, [name])
    return name
