"""Detect that a client is used in a forked child of the process that opened it.

A fork does not copy the client's thread, and the child must not use the connection: its writes
would corrupt the parent's requests.
"""

import os
from typing import Final

FORKED: Final = (
    "this process was forked from the one that opened it; open a client, or its consumer, here"
)

_forks = [0]  # forks between the program's first process and this one
_depths = {os.getpid(): 0}  # of this process and its ancestors


def depth() -> int:
    """Return a number that differs between a process and its ancestors.

    Hot path: `os.getpid()` takes ten times as long.
    """
    return _forks[0]


def checked_depth() -> int:
    """Like `depth`, but also notice a fork by C code that runs no Python hooks, as in uWSGI."""
    _forks[0] = _depths.setdefault(os.getpid(), _forks[0] + 1)
    return _forks[0]


def _count() -> None:
    _forks[0] += 1
    _depths[os.getpid()] = _forks[0]


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_count)
