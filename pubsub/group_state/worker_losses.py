"""Count how often a hook's worker was lost while it ran an event (docs/adr/0096).

One event may crash every worker that gets it. A worker runs many events at once, so a loss does not
show which one is at fault. After `SUSPECT_FROM` losses an event is a *suspect*, and runs alone.
After `ALONE_MAX` further losses it fails, or holds its key until it is *forgiven*.

Each report also deletes the rows up to the group's lowest *floor*, the revision up to which all
events are completed. `folded_rows.py` deletes those above it.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state.group_tables import load_group, record_change, unknown_group
from tremula.limits.events import COMPLETIONS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "hook.lost"
REPORTED_MAX: Final = COMPLETIONS_MAX  # events in one operation
SUSPECT_FROM: Final = 2  # losses after which an event runs alone
ALONE_MAX: Final = 3  # further losses after which it fails
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS worker_losses(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    losses INTEGER NOT NULL,         -- it ran alone at each one beyond SUSPECT_FROM
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("worker_losses",)


def record(apply: Apply, group: Any, revisions: Any, was_alone: Any) -> Rejection | None:
    """Apply `hook.lost`. A suspect that was not alone has made progress, so its count restarts."""
    is_list = isinstance(revisions, list) and len(revisions) <= REPORTED_MAX
    if not is_list or not all(map(is_count, revisions)):
        return malformed(f"revisions: expected a list of at most {REPORTED_MAX} revisions")
    if (row := load_group(apply.connection, group)) is None:
        return unknown_group(group)
    losses = "losses + 1" if was_alone is True else f"min(losses + 1, {SUSPECT_FROM})"
    apply.connection.executemany(
        f"INSERT INTO worker_losses VALUES(?, ?, 1) ON CONFLICT DO UPDATE SET losses = {losses}",
        [(row.id, revision) for revision in revisions],
    )
    apply.connection.execute(
        "DELETE FROM worker_losses WHERE group_id = ?1"
        " AND revision <= (SELECT min(floor) FROM group_partitions WHERE group_id = ?1)",
        (row.id,),
    )
    return None


def suspects(connection: apsw.Connection, group: str, floor: int) -> dict[int, int]:
    """Return the events above `floor` that must run alone, each with its losses while alone."""
    rows: Iterable[Any] = connection.execute(
        "SELECT revision, losses - ?3 FROM worker_losses WHERE revision > ?2 AND losses >= ?3"
        " AND group_id = (SELECT id FROM consumer_groups WHERE name = ?1)",
        (group, floor, SUSPECT_FROM),
    )
    return dict(rows)


def forgive(apply: Apply, group: str) -> None:
    """Give one more attempt to the events that have lost too many workers."""
    apply.connection.execute(
        "UPDATE worker_losses SET losses = ?2 WHERE losses > ?2"
        " AND group_id = (SELECT id FROM consumer_groups WHERE name = ?1)",
        (group, SUSPECT_FROM + ALONE_MAX - 1),
    )
    if apply.connection.changes():
        record_change(apply, group)


def forget(connection: apsw.Connection, group_id: int) -> None:
    connection.execute("DELETE FROM worker_losses WHERE group_id = ?", (group_id,))
