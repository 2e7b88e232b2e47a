"""The operations on leases and locks that the measurements need from a system."""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

import trio

Lock = Callable[[str], AbstractAsyncContextManager[object]]
"""Takes a lock's name, and returns a context manager that holds the lock."""


class Connection(Protocol):
    """One client with one connection to the leader."""

    async def grant(self, ttl_s: int) -> int:
        """Grant a lease that is not renewed automatically, and return its id."""

    async def renew(self, leases: Sequence[int]) -> None:
        """Renew up to 1,000 leases once. Raise if one has expired."""

    async def keep_alive(self, count: int, ttl_s: int, task_status: trio.TaskStatus[None]) -> None:
        """Grant leases, report that, and renew them until cancelled. Raise if one is lost."""

    async def put(self, key: str, lease: int | None = None) -> int:
        """Write a key, and return the revision."""

    async def watch_deletions(
        self, prefix: str, on_deleted: Callable[[str], None], task_status: trio.TaskStatus[None]
    ) -> None:
        """Report each deleted key until cancelled."""

    async def locks(self) -> Sequence[Lock]:
        """Return the system's ways to take a lock."""


@dataclass(frozen=True, slots=True)
class System:
    """A running cluster of three servers."""

    connect: Callable[[], AbstractAsyncContextManager[Connection]]
    cpu_seconds: Callable[[], float]  # of all servers so far
