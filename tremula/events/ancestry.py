"""Cluster ids and event ids across restores.

A cluster that is restored from a backup gets a new id, and records the old cluster as an
*ancestor*. It also skips ahead in its revisions. If the backup ends at revision 100 and the new
cluster starts at 1,000, then events up to 100 keep their old ids, and a reader at 150 has seen
events that are lost.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Self

from tremula.limits.events import INTEGER_MAX


class Ancestor(NamedTuple):
    """A cluster whose state was restored."""

    cluster_id: str
    last_revision: int  # the newest of its events that was restored
    next_revision: int  # the first event of its successor


class ClusterId(str):
    """A cluster's id, with its ancestors from the oldest to the newest.

    It is a string because the public API passes the id around as one to build event ids.
    """

    ancestors: tuple[Ancestor, ...] = ()

    @classmethod
    def of(cls, cluster_id: str, ancestors: Iterable[Sequence[Any]]) -> Self:
        """Join an id and the rows of its ancestors."""
        joined = cls(cluster_id)
        joined.ancestors = tuple(Ancestor(*row[:3]) for row in ancestors)
        return joined


def ancestors_of(cluster_id: str | None) -> tuple[Ancestor, ...]:
    """Return the ancestors that came with an id."""
    return cluster_id.ancestors if isinstance(cluster_id, ClusterId) else ()


def all_ids(cluster_id: str) -> list[str]:
    """Return the ids of a cluster and its ancestors."""
    return [*(each.cluster_id for each in ancestors_of(cluster_id)), cluster_id]


def origin_of(cluster_id: str, revision: int) -> str:
    """Return the id of the cluster in which an event happened."""
    for each in ancestors_of(cluster_id):
        if revision <= each.last_revision:
            return each.cluster_id
    return cluster_id


def event_id(cluster_id: str, revision: int) -> str:
    """Return an event's external id, which is permanent and the same on every node."""
    return f"{origin_of(cluster_id, revision)}-{revision}"


def lost_with(cluster_id: str | None, from_revision: int) -> Ancestor | None:
    """Return the ancestor whose lost events a reader has seen if it resumes at this revision."""
    for each in ancestors_of(cluster_id):
        if each.last_revision + 1 < from_revision < each.next_revision:
            # If the id is the same on both sides of the gap, the revision was only raised, and
            # nothing is lost.
            is_raised = each.cluster_id == origin_of(cluster_id or "", each.next_revision)
            return None if is_raised else each
    return None


def shared_until(one: str, other: str) -> int:
    """Return the revision up to which two clusters have the same events."""
    ours, theirs = (
        {each.cluster_id: each.last_revision for each in ancestors_of(side)} | {side: INTEGER_MAX}
        for side in (one, other)
    )
    return max(
        (min(last, theirs[name]) for name, last in ours.items() if name in theirs), default=0
    )


def count_revisions(ancestors: Iterable[Ancestor], first: int, last: int) -> int:
    """Count the revisions from `first` to `last`, without those that restores have skipped."""
    skipped = (
        min(last + 1, each.next_revision) - max(first, each.last_revision + 1) for each in ancestors
    )
    return max(0, last + 1 - first - sum(count for count in skipped if count > 0))
