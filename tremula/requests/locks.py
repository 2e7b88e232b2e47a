"""Requests for locks, semaphores and elections."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import AWAITED, BOUNDED, GROWS, MUTATION, PAGE, Request

if TYPE_CHECKING:
    from tremula.requests.types import locks as t
    from tremula.requests.types.base import AfterName, Count, Limit


@Request(
    "lock.acquire",
    MUTATION,
    "cluster.locks.operations:acquire",
    "lock.acquire()",
    GROWS,
    since=10,
    revocable=True,
    vetoed="put",
)
def lock_acquire(
    key: t.LockKey,
    value: bytes,
    ttl_ms: t.NewLeaseTtl | None = None,
    options: t.LockOptions | None = None,
) -> t.LockAcquired:
    """Take a lock, or join its queue."""


@Request(
    "lock.release",
    MUTATION,
    "cluster.locks.operations:release",
    "keys.write key",
    BOUNDED,
    since=10,
    vetoed="delete",
)
def lock_release(key: t.LockKey, revoke: t.Revoke | None = None) -> t.LockReleased:
    """Release a lock, or leave its queue."""


@Request("lock.wait", AWAITED, "cluster.locks.waiting:wait", "keys.write key", BOUNDED)
def lock_wait(
    key: t.LockKey, token: Count, state: t.KnownState, timeout_ms: Count | None = None
) -> t.NewState | None:
    """Wait up to 10 seconds for a contender's state to change. Null means that it has not."""


@Request("lock.delay", PAGE, "cluster.locks.queries:delay", "keys.write key", BOUNDED)
def lock_delay(key: t.LockKey) -> Count:
    """Return how many milliseconds a new holder should wait, because the lock was revoked from a
    holder that may still be stopping."""


@Request("lock.get", PAGE, "cluster.locks.queries:get", "lock.read()", BOUNDED)
def lock_get(
    name: str, after: t.AfterToken | None = None, limit: Limit | None = None
) -> t.LockPage:
    """Read a page of a lock's holders and waiters, in the order of the queue."""


@Request("lock.list", PAGE, "cluster.locks.queries:list_", "locks.read()", BOUNDED)
def lock_list(
    prefix: str | None = None, after: AfterName | None = None, limit: Limit | None = None
) -> list[t.LockSummary]:
    """List the locks that have a holder or a waiter."""
