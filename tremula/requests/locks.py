"""Requests for locks, semaphores and elections.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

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
    "cluster.features.locks.operations:acquire",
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
    """Take a lock, or join its queue. Renew the lease while you wait or hold. To change the value,
    put the key with the same lease; any other put ends the contender. It is rejected with
    `lock_held`, `lock_limit_mismatch`, `unknown_lease`, `lease_exists`, or `revision_mismatch` if
    the key exists."""


@Request(
    "lock.release",
    MUTATION,
    "cluster.features.locks.operations:release",
    "keys.write key",
    BOUNDED,
    since=10,
    vetoed="delete",
)
def lock_release(key: t.LockKey, revoke: t.Revoke | None = None) -> t.LockReleased:
    """Release a lock, or leave its queue. It is safe after an unknown outcome or a lost lock. The
    key's event is followed by `hooks.lock.released`, and then the next holder's `acquired`."""


@Request("lock.wait", AWAITED, "cluster.features.locks.waiting:wait", "keys.write key")
def lock_wait(
    key: t.LockKey, token: Count, state: t.KnownState, timeout_ms: Count | None = None
) -> t.NewState | None:
    """Wait up to 10 seconds for a contender's state to change. Null means that it has not. It reads
    the node's own state, so stop using a lock one TTL after sending the last successful renewal."""


@Request("lock.delay", PAGE, "cluster.features.locks.queries:delay", "keys.write key")
def lock_delay(key: t.LockKey) -> Count:
    """Return how many milliseconds a new holder should wait, because the lock was revoked from a
    holder that may still be stopping. A node forgets this when it restarts."""


@Request("lock.get", PAGE, "cluster.features.locks.queries:get", "lock.read()")
def lock_get(
    name: str, after: t.AfterToken | None = None, limit: Limit | None = None
) -> t.LockPage:
    """Read a page of a lock's holders and waiters, in the order of the queue."""


@Request("lock.list", PAGE, "cluster.features.locks.queries:list_", "locks.read()")
def lock_list(
    prefix: str | None = None, after: AfterName | None = None, limit: Limit | None = None
) -> list[t.LockSummary]:
    """List the locks that have a holder or a waiter."""
