"""The clusters that this one was restored from, and whether it is paused for a rehearsal.

A restore starts a cluster with a new id, whose log continues that of its *ancestor* after a gap in
the revisions. The ancestor may have used revisions of the gap for events that are now lost. An
event's id names the cluster in which it happened, so restored events keep their ids, and no later
event gets the id of a lost one.

`cluster/storage/recovery.py` adds an ancestor, while the node is stopped. A cluster whose revision
was raised for an import is its own ancestor: it has a gap too, but has lost nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from pubsub.limits import INTEGER_MAX

if TYPE_CHECKING:  # clients import this module, and need no database
    import apsw

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS ancestors(
    cluster_id TEXT NOT NULL,
    last_revision INTEGER PRIMARY KEY,
    next_revision INTEGER NOT NULL,
    is_paused INTEGER NOT NULL       -- it was restored with --paused, and not resumed since
) STRICT;
"""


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


def load(connection: apsw.Connection) -> list[Ancestor]:
    """Read the ancestors, from the oldest to the newest."""
    query = "SELECT cluster_id, last_revision, next_revision FROM ancestors ORDER BY last_revision"
    return [Ancestor(*row) for row in connection.execute(query)]


def add(connection: apsw.Connection, ancestor: Ancestor, is_paused: bool) -> None:
    """Record a restore."""
    connection.execute("INSERT INTO ancestors VALUES(?, ?, ?, ?)", (*ancestor, is_paused))


def token_floor(connection: apsw.Connection) -> int:
    """Return where a new group's fencing tokens start: a lost group may have had its name."""
    return int(connection.execute("SELECT max(next_revision) FROM ancestors").get or 0)


def is_paused(connection: apsw.Connection) -> bool:
    """Return whether the cluster must start nothing that reaches outside."""
    return bool(connection.execute("SELECT max(is_paused) FROM ancestors").get)
