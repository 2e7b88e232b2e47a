"""The file descriptor limit, and a reserve of descriptors for the node's own needs.

The kernel gives each new file the lowest free number. A client connection that gets one of the
highest numbers is closed, so that those stay available to the node.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from cluster.core.system.findings import Finding

with suppress(ImportError):  # Windows runs only clients, which call nothing here
    import resource

RESERVED_FROM_CLIENTS: Final = 256
"""Descriptors that client connections may not use.

They remain for databases, snapshots, handlers, subprocesses, peers and health probes.
"""
RESERVED_FROM_OTHERS: Final = 128
"""Descriptors that only databases and snapshots may use.

When no others are free, starting a subprocess waits, and peers and health probes have to reconnect.
"""
WHERE_TO_RAISE: Final = "LimitNOFILE in a systemd unit, ulimit -Hn in a shell"
_FULL_RESERVE_FROM: Final = 512  # below this limit the reserves shrink proportionally
_OPEN_MAX: Final = 10_240  # from macOS's syslimits.h: a soft limit that every version accepts


def limit() -> int | None:
    """Return the soft limit on open files, or None if there is none."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def raise_limit() -> None:
    """Raise the soft limit to the hard limit. Raises OSError or ValueError.

    macOS has no hard limit. It refuses an unlimited soft one, or else does not honour it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_MAX if hard == resource.RLIM_INFINITY else hard
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def is_reserved(number: int, reserved: int) -> bool:
    """Return whether a descriptor is among the `reserved` highest numbers."""
    maximum = limit()
    if maximum is None:
        return False
    return number >= maximum - reserved * min(maximum, _FULL_RESERVE_FROM) // _FULL_RESERVE_FROM


def are_scarce(reserved: int) -> bool:
    """Return whether opening a file now would fail or use one of the `reserved` highest numbers."""
    try:
        number = os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return True
    os.close(number)
    return is_reserved(number, reserved)


def findings(connections_max: int) -> Iterator[Finding]:
    """Report whether the limit allows a descriptor for each client connection."""
    maximum, needed = limit(), connections_max + RESERVED_FROM_CLIENTS
    if maximum is None or maximum >= needed:
        yield Finding("descriptors", "ok", f"{maximum or 'any number of'} open files are allowed")
        return
    detail = f"{maximum} open files are allowed: not enough for {connections_max} clients"
    remedy = f"Allow at least {needed}: {WHERE_TO_RAISE}"
    yield Finding("descriptors", "warning", detail, remedy)
