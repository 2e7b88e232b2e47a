"""Requests for leases.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import BOUNDED, GROWS, INTERNAL, MUTATION, PAGE, Request

if TYPE_CHECKING:
    from tremula.requests.types import leases as t
    from tremula.requests.types.base import Count, LeaseId, Limit


@Request(
    "lease.grant",
    MUTATION,
    "cluster.features.leases.operations:grant",
    "leases.use",
    GROWS,
    since=10,
)
def lease_grant(ttl_ms: t.LeaseTtl, id: LeaseId | None = None) -> LeaseId:
    """Create a lease, and return its id. By default the cluster generates the id. Generated ids
    never repeat. Only time with a leader counts. Its keys are deleted atomically, in key order,
    usually within 100 ms of its expiry, and can be read until then."""


@Request(
    "lease.renew",
    MUTATION,
    "cluster.features.leases.operations:renew",
    "leases()",
    BOUNDED,
    since=10,
    is_idempotent=True,
    is_urgent=True,
)
def lease_renew(ids: list[LeaseId]) -> list[LeaseId]:
    """Restart the TTL of leases. Return the ids of those that are gone. It needs no session, and
    works on full disks. If one lease is forbidden, none is renewed. Count the TTL from when you
    sent the last successful request."""


@Request(
    "lease.revoke",
    MUTATION,
    "cluster.features.leases.operations:revoke",
    "lease()",
    BOUNDED,
    since=10,
    vetoed="delete",
)
def lease_revoke(id: LeaseId) -> int:
    """Delete a lease and its keys atomically. Return the number of keys."""


@Request("lease.get", PAGE, "cluster.features.leases.queries:get", "lease.read()", redact="lease")
def lease_get(id: LeaseId) -> t.LeaseDetails | None:
    """Read a lease with its keys. Return null if it is gone."""


@Request("lease.list", PAGE, "cluster.features.leases.queries:page", "leases.read")
def lease_list(after: LeaseId | None = None, limit: Limit | None = None) -> t.LeasePage:
    """Read a page of the leases whose ids are greater than `after`."""


@Request(
    "kv.expire_leases", INTERNAL, "cluster.features.leases.operations:expire", "", BOUNDED, since=10
)
def kv_expire_leases(elapsed_ms: Count, limit: Count) -> int:
    """Delete expired leases with their keys, and return the number of leases."""
