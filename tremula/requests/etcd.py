"""Requests with the semantics of etcd's KV, Watch and Lease services, which the etcd port uses.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    BOUNDED,
    BY_CONTENT,
    CALLER_INFO,
    INTERNAL,
    MUTATION,
    PAGE,
    READ,
    SEARCH,
    STREAM,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import etcd as t
    from tremula.requests.types.base import Count, LeaseId


@Request(
    "etcd.txn",
    MUTATION,
    "cluster.features.etcd.txn:txn",
    "etcd.txn()",
    BY_CONTENT,
    since=10,
    nests="etcd",
    vetoed="put delete",
)
def etcd_txn(
    compares: list[t.Compare], success: list[t.Item], failure: list[t.Item] | None = None
) -> t.EtcdTxnResult:
    """Apply an etcd transaction. Its changes share one revision in the key history."""


@Request("etcd.range", READ, "cluster.features.etcd.queries:range_", "etcd.range()")
def etcd_range(
    key: bytes, end: t.End | None = None, options: t.RangeOptions | None = None
) -> t.EtcdRange:
    """Read a page of a range, at the current revision or a past one."""


@Request("etcd.get", READ, "cluster.features.etcd.queries:get", "etcd.get()")
def etcd_get(keys: list[bytes]) -> t.EtcdKeys:
    """Read several keys at the current revision."""


@Request(
    "etcd.compact",
    MUTATION,
    "cluster.features.etcd.operations:compact",
    "all_keys()",
    BOUNDED,
    since=10,
    audit="etcd.compact",
)
def etcd_compact(revision: int) -> t.EtcdHeader:
    """Discard the key history before a revision. The event log is not affected."""


@Request("etcd.status", READ, "cluster.features.etcd.queries:status", "")
def etcd_status() -> t.EtcdStatus:
    """Read the bounds of the key history, and the size of the state."""


@Request("etcd.hash", SEARCH, "cluster.features.etcd.queries:hash_keys", "admin")
def etcd_hash(revision: Count | None = None) -> t.EtcdHash:
    """Hash the keys that this node has, at the current revision or a past one."""


@Request(
    "etcd.alarm", MUTATION, "cluster.features.etcd.alarms:set_alarm", "admin", BOUNDED, since=11
)
def etcd_alarm(member_id: t.MemberId, is_active: bool) -> bool:
    """Set or clear a NOSPACE alarm, which refuses the same writes as full disks. Return whether
    that changed it."""


@Request(
    "etcd.raise_revision",
    MUTATION,
    "cluster.features.etcd.operations:raise_revision",
    "admin",
    BOUNDED,
    since=10,
    audit="",
)
def etcd_raise_revision(revision: Count) -> t.EtcdHeader:
    """Continue above a revision and compact the key history, unless it is above that already."""


@Request(
    "etcd.declare", INTERNAL, "cluster.features.etcd.operations:declare", "", BOUNDED, since=10
)
def etcd_declare(
    node: str, url: str | None, max_age_ms: Count | None = None, max_bytes: Count | None = None
) -> bool:
    """Record or forget a member's etcd port. Return whether the key history is on."""


@Request("etcd.trim", INTERNAL, "cluster.features.etcd.operations:trim", "", BOUNDED, since=10)
def etcd_trim(steady_ms: Count) -> int:
    """Delete a slice of the key history that is compacted, too old or too large."""


@Request("etcd.watches", STREAM, "cluster.features.etcd.watch_stream:open_stream", "")
def etcd_watches(credits: Count) -> None:
    """Open a stream for the changes of etcd watches. Its credits are bytes."""


@Request("etcd.watch", STREAM, "cluster.features.etcd.watch_stream:add_watch", "etcd.range()")
def etcd_watch(
    key: bytes, end: bytes, start: Count, stream: t.StreamId, options: t.WatchOptions | None = None
) -> None:
    """Watch a range of keys from the revision `start`, or from now on if that is 0."""


@Request("etcd.progress", CALLER_INFO, "cluster.features.etcd.watch_stream:request_progress", "")
def etcd_progress(stream: t.StreamId) -> None:
    """Make a stream report the newest revision, once all its watches have caught up."""


@Request("etcd.leases", PAGE, "cluster.features.etcd.lease_ttls:read", "leases()")
def etcd_leases(ids: list[LeaseId]) -> t.LeaseTtls:
    """Read what the response to a renewal needs."""
