"""Requests for erasure.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs, and whether nearly full disks refuse it
(GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import BOUNDED, INTERNAL, MUTATION, PAGE, QUERY, READ, Request

if TYPE_CHECKING:
    from tremula.requests.types import erasure as t
    from tremula.requests.types.base import Count, Limit


@Request(
    "erasure.start",
    MUTATION,
    "cluster.features.erasure.operations:start",
    "admin",
    BOUNDED,
    since=10,
    audit="",  # it emits its own audit event, whose revision is its id
)
def erasure_start(
    key: str | None = None, revision: Count | None = None, delayed_id: Count | None = None
) -> t.ErasureId:
    """Start to erase the past values of a key, the content of an event, or a delayed event, on all
    nodes. Specify one of them. The erasure is complete only when its state is `done`."""


@Request("erasure.get", READ, "cluster.features.erasure.queries:get", "admin")
def erasure_get(id: t.ErasureId) -> t.Erasure:
    """Read the progress of an erasure. It returns to `purging` while a new member purges."""


@Request("erasure.watch", QUERY, "cluster.features.erasure.watching:watch", "admin")
def erasure_watch(id: t.ErasureId, timeout_ms: Count | None = None) -> bool:
    """Wait up to a second until no node is working on an erasure. Return False at the timeout."""


@Request("erasure.list", PAGE, "cluster.features.erasure.queries:listing", "admin")
def erasure_list(limit: Limit | None = None) -> list[t.Erasure]:
    """List the newest erasures, newest first."""


@Request(
    "erasure.step",
    INTERNAL,
    "cluster.features.erasure.operations:step",
    "",
    BOUNDED,
    since=10,
    wakes_fetches=True,
)
def erasure_step(elapsed_ms: Count) -> int:
    """Scan a slice for the oldest unfinished erasure. Return how much it has erased so far."""


@Request(
    "erasure.purged",
    INTERNAL,
    "cluster.features.erasure.operations:record_purge",
    "",
    BOUNDED,
    since=10,
)
def erasure_purged(
    uid: str, erasure_id: Count, leftovers: list[str], problem: str | None = None
) -> bool:
    """Record that a node has purged its files. Return whether it is a member."""
