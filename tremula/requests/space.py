"""Requests for the disk space of a node."""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import ACTION, BOUNDED, NODE_INFO, QUERY, Request

if TYPE_CHECKING:
    from tremula.requests.types import space as t
    from tremula.requests.types.base import Pattern


@Request("usage.summary", QUERY, "cluster.features.space.admin:summary", "observe", is_local=True)
def usage_summary() -> t.Usage:
    """Return what the files of this node's data directory consist of."""


@Request("usage.keys", QUERY, "cluster.features.space.admin:keys", "prefix()", is_local=True)
def usage_keys(prefix: str | None = None, limit: t.Rows | None = None) -> t.Breakdown:
    """Add up the keys with a prefix, grouped up to the next `/` or `:`."""


@Request("usage.topics", QUERY, "cluster.features.space.admin:topics", "pattern()", is_local=True)
def usage_topics(pattern: Pattern | None = None, limit: t.Rows | None = None) -> t.Breakdown:
    """Add up the events that match a pattern, by topic."""


@Request(
    "defrag.start",
    ACTION,
    "cluster.features.space.admin:start_defrag",
    "admin",
    BOUNDED,
    is_local=True,
)
def defrag_start() -> t.Defragmentation:
    """Start returning the free pages of this node to the file system, unless it is doing so. It
    needs no leader, and returns at once: poll `defrag.status`."""


@Request("defrag.status", NODE_INFO, "cluster.features.space.admin:defrag_status", "observe")
def defrag_status() -> t.Defragmentation:
    """Return the progress or the outcome of this node's last defragmentation."""
