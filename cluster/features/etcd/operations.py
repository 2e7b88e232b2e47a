"""The operations that switch the key history on and off, compact it and bound it.

The *key history* has a row for each change of a key, and serves etcd's watches and reads at past
revisions (cluster/core/machine/key_history/history.py). It is on while any member *declares* an
etcd port. Its *floor* is etcd's compaction revision, and its *head* is the newest change. A row's
`shared` is the revision that etcd's clients see, and `total_bytes` is a running sum of row sizes.

Compacting only raises the floor. The leader's timer then proposes `trim`, which deletes the rows
below it in slices. The *header* that operations return is `[head, Raft term]`.
"""

from typing import Any

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.key_history import history
from cluster.core.machine.key_history.history import NEVER_COMPACTED
from cluster.core.machine.operations import is_text
from pubsub import history as ancestry
from tremula.events.ancestry import Ancestor
from tremula.events.event import AUDIT_CHANGED
from tremula.limits.keys import (
    ETCD_URL_BYTES_MAX,
    HISTORY_AGE_MS_DEFAULT,
    HISTORY_BYTES_DEFAULT,
    HISTORY_TRIMMED_BYTES_MAX,
    HISTORY_TRIMMED_ROWS_MAX,
    REVISION_RAISED_MAX,
    TTL_MS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


def declaration_of(connection: apsw.Connection, node: str) -> tuple[str, int, int] | None:
    """Return the URL and the bounds of the history that a member has declared."""
    query = "SELECT url, max_age_ms, max_bytes FROM etcd_members WHERE node = ?"
    found: tuple[str, int, int] | None = connection.execute(query, (node,)).get
    return found


def declare(
    apply: ApplyContext, node: Any, url: Any, max_age_ms: Any = None, max_bytes: Any = None
) -> bool | Rejection:
    """Apply `etcd.declare`, and return whether the history is on."""
    if rejection := apply.reject_non_member(node):
        return rejection
    limits = max_age_ms or HISTORY_AGE_MS_DEFAULT, max_bytes or HISTORY_BYTES_DEFAULT
    if not (is_text(node, ETCD_URL_BYTES_MAX) and is_text(url or "", ETCD_URL_BYTES_MAX)):
        return malformed(f"etcd.declare: a URL is a string of at most {ETCD_URL_BYTES_MAX} bytes")
    if not all(map(is_count, limits)) or limits[0] > TTL_MS_MAX:
        return malformed("etcd.declare: the bounds of the history must be positive integers")
    if not url:
        apply.release_history(node)
        return apply.history is not None
    apply.execute("REPLACE INTO etcd_members VALUES(?, ?, ?, ?)", (node, url, *limits))
    if apply.history is None:
        query = "SELECT NOT EXISTS (SELECT 1 FROM kv UNION ALL SELECT 1 FROM key_history_bounds)"
        is_new = apply.execute(query).get
        # The event gives the history a first revision at which no key changed.
        revision = apply.emit(AUDIT_CHANGED, None, (node, "etcd.declare", node), apply.meta)
        history.restart(apply.connection, revision)
        if is_new:  # like a new etcd, it is empty at every earlier revision
            apply.execute(
                "UPDATE key_history_bounds SET floor = ?1, intact_from = ?1", (NEVER_COMPACTED,)
            )
        apply.reload_history()
    return True


def compact(apply: ApplyContext, revision: Any) -> list[int] | Rejection:
    """Apply `etcd.compact`, and return the header."""
    recorder = apply.history
    if revision.__class__ is not int:
        return malformed("etcd.compact: the revision must be an integer")
    if recorder is None:
        return history.OFF
    if revision <= recorder.floor:
        return history.compacted(recorder.floor)
    if problem := recorder.bounds.problem(revision):
        return problem
    raise_floor(apply, revision)
    return [recorder.head, apply.term]


def raise_floor(apply: ApplyContext, floor: int, intact_from: int = NEVER_COMPACTED) -> None:
    """Raise the bounds of the history to at least these revisions."""
    apply.execute(
        "UPDATE key_history_bounds SET floor = max(floor, ?1), head_min = max(head_min, ?1),"
        " intact_from = max(intact_from, ?2)",
        (floor, intact_from),
    )
    apply.reload_history()


def raise_revision(apply: ApplyContext, revision: Any) -> list[int] | Rejection:
    """Apply `etcd.raise_revision`, and return the header.

    The skipped revisions are recorded like those of a restore, so that they do not count as lag.
    """
    if not is_count(revision) or revision > REVISION_RAISED_MAX:
        return malformed(f"etcd.raise_revision: expected a revision up to {REVISION_RAISED_MAX}")
    if apply.history is not None and apply.history.head > revision:
        return [apply.history.head, apply.term]
    if revision > apply.revision:
        if apply.packed_events:  # an entry's events are consecutive; see machine_plugin.py
            return Rejection("try_again", "other writes were in the same log entry: try again")
        cluster_id = apply.execute("SELECT cluster_id FROM meta").get or ""
        gap = Ancestor(cluster_id, apply.revision, revision + 1)
        ancestry.add(apply.connection, gap, is_paused=False)
        apply.revision = apply.base_revision = revision
    head = apply.emit(AUDIT_CHANGED, None, (None, "etcd.raise_revision", str(revision)), apply.meta)
    history.restart(apply.connection, head)
    apply.reload_history()
    return [head, apply.term]


def next_trim(connection: apsw.Connection) -> int | None:
    """Return when `etcd.trim` has work, on the steady clock."""
    first = connection.execute("SELECT shared FROM key_history ORDER BY revision LIMIT 1").get
    if first is None:
        return None
    floor, max_age_ms, bytes_from = _limits(connection)
    if first < floor:
        return 0
    oldest = connection.execute(
        f"SELECT steady_ms, total_bytes FROM key_history h WHERE {history.since('?1')}"
        " ORDER BY revision LIMIT 1",
        (floor + 1,),
    ).get
    if oldest is None:
        return None
    written_ms, total_bytes = oldest
    # The margin turns a steady trickle of old rows into few operations.
    return 0 if total_bytes < bytes_from else int(written_ms + max_age_ms + max_age_ms // 16)


def trim(apply: ApplyContext, up_to_steady_ms: Any) -> int | Rejection:
    """Apply `etcd.trim`: compact to the age and size limits, and delete a slice of the rows below
    the floor. Return how many were deleted."""
    if not is_count(up_to_steady_ms):
        return malformed("etcd.trim: expected a time")
    apply.reload_history()
    execute = apply.execute
    start = execute("SELECT revision, total_bytes FROM key_history ORDER BY revision LIMIT 1").get
    if start is None:
        return 0
    _, start_bytes = start
    floor, max_age_ms, bytes_from = _limits(apply.connection)
    given = {
        "before_ms": min(up_to_steady_ms, apply.steady_ms) - max_age_ms,
        "bytes_from": bytes_from,
        "bytes_to": start_bytes + HISTORY_TRIMMED_BYTES_MAX,
        "rows": HISTORY_TRIMMED_ROWS_MAX,
        "floor": floor,
    }
    columns = "SELECT revision, shared, steady_ms, total_bytes FROM key_history h"
    # Find the newest change that is too old or beyond the size limit. It becomes the floor.
    excess = execute(
        f"SELECT max(shared) FROM ({columns} WHERE {history.since(':floor + 1')} ORDER BY revision"
        " LIMIT :rows) WHERE steady_ms <= :before_ms OR total_bytes < :bytes_from",
        given,
    ).get
    given["floor"] = floor = excess or floor
    last, shared, count = execute(
        f"SELECT max(revision), max(shared), count(*) FROM ({columns} ORDER BY revision"
        " LIMIT :rows) WHERE shared < :floor AND total_bytes <= :bytes_to",
        given,
    ).get
    if count:
        # A put's shared revision is needed as long as a row or a key refers to it.
        execute(
            "DELETE FROM key_shared_revisions WHERE EXISTS (SELECT 1 FROM key_shared_revisions)"
            " AND revision IN (SELECT old_mod FROM key_history WHERE revision <= ?1"
            " AND old_mod != old_create"
            " UNION ALL SELECT old_create FROM key_history WHERE revision <= ?1 AND lease IS NULL)",
            (last,),
        )
        execute("DELETE FROM key_history WHERE revision <= ?", (last,))
    raise_floor(apply, floor, shared + 1 if count else NEVER_COMPACTED)
    return int(count)


def _limits(connection: apsw.Connection) -> tuple[int, int, int]:
    """Return the floor, the maximum age, and the `total_bytes` from which rows are kept."""
    limits: tuple[int, int, int] = connection.execute(
        "SELECT (SELECT floor FROM key_history_bounds), coalesce(max(max_age_ms), 0),"
        " (SELECT total_bytes FROM key_history ORDER BY revision DESC LIMIT 1)"
        " - coalesce(max(max_bytes), 0) FROM etcd_members"
    ).get
    return limits
