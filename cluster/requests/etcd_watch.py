"""Requests for the Watch and Lease services of etcd's API."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from cluster.requests.row import BOUNDED, CALLER_INFO, PAGE, STREAM, Request

if TYPE_CHECKING:
    from cluster.requests.types import etcd_watch as t
    from cluster.requests.types.base import Count, LeaseId


@Request("etcd.watches", STREAM, "cluster.etcd.watch_stream:open_stream", "", BOUNDED)
def etcd_watches(credits: Count) -> None:
    """Open a stream for the changes of etcd watches. Its credits are bytes."""


@Request("etcd.watch", STREAM, "cluster.etcd.watch_stream:add_watch", "etcd.range()", BOUNDED)
def etcd_watch(
    key: bytes, end: bytes, start: Count, stream: t.StreamId, options: t.WatchOptions | None = None
) -> None:
    """Watch a range of keys from the revision `start`, or from now on if that is 0."""


@Request("etcd.progress", CALLER_INFO, "cluster.etcd.watch_stream:request_progress", "", BOUNDED)
def etcd_progress(stream: t.StreamId) -> None:
    """Make a stream report the newest revision, once all its watches have caught up."""


@Request("etcd.leases", PAGE, "cluster.etcd.lease_ttls:read", "leases()", BOUNDED)
def etcd_leases(ids: list[LeaseId]) -> t.LeaseTtls:
    """Read what the response to a renewal needs."""
