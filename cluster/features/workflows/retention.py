"""Retention of runs: measure and trim a run's journal, and count its ignored starts."""

from typing import Any, Final

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import table
from tremula.jobs.retention import KEEP_SINCE
from tremula.jobs.validation import QUEUE_PREFIX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS workflow_ignored_starts(
    id INTEGER PRIMARY KEY,          -- of the run whose id they had
    starts INTEGER NOT NULL,
    last_ms INTEGER NOT NULL         -- on the wall clock
) STRICT;
CREATE TRIGGER IF NOT EXISTS workflow_ignored_starts_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM workflow_ignored_starts WHERE id = old.id;
END;
"""
_ENTRY_BYTES: Final = 120  # that SQLite stores besides its data; see `./dev bench kept-runs`


def journal_bytes(connection: apsw.Connection, run_id: int) -> int:
    """Estimate what `trim` frees. This is 0 for an ordinary job."""
    size_bytes = connection.execute(
        "SELECT size_bytes + (next_number - first_number) * ?2"
        " + (SELECT total(length(event)) FROM workflow_signals WHERE run = ?1)"
        " + (SELECT total(total) * ?2 FROM workflow_entries WHERE run = ?1)"
        " FROM workflow_runs WHERE id = ?1",
        (run_id, _ENTRY_BYTES),
    ).get
    return int(size_bytes or 0)


def trim(apply: ApplyContext, run_id: int) -> None:
    """Hide a finished run's journal, and have it deleted. Its origin stays, for redaction."""
    apply.execute(
        "UPDATE workflow_runs SET first_number = next_number, size_bytes = 0, handler = NULL"
        " WHERE id = ?",
        (run_id,),
    )
    signals = "SELECT EXISTS(SELECT 1 FROM workflow_signals WHERE run = ?)"  # before it has begun
    if apply.connection.changes() or apply.execute(signals, (run_id,)).get:
        apply.execute("DELETE FROM workflow_run_details WHERE id = ?", (run_id,))
        table.add_task(apply.connection, table.Task.PURGE, run_id, table.ALL_DETAILS)


def count_ignored_start(apply: ApplyContext, run_id: int) -> None:
    if apply.version < KEEP_SINCE:
        return
    apply.execute(
        "INSERT INTO workflow_ignored_starts VALUES(?1, 1, ?2)"
        " ON CONFLICT DO UPDATE SET starts = starts + 1, last_ms = ?2",
        (run_id, apply.wall_ms),
    )
    group, name = apply.execute(
        "SELECT g.name, j.name FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id"
        " WHERE j.id = ?",
        (run_id,),
    ).get
    apply.job_statistics.record_ignored_start(group.removeprefix(QUEUE_PREFIX), name)


def ignored_starts(connection: apsw.Connection, run_id: int) -> dict[str, Any]:
    """Return those fields of `workflow.show`."""
    query = "SELECT starts, last_ms FROM workflow_ignored_starts WHERE id = ?"
    starts, last_ms = connection.execute(query, (run_id,)).get or (0, None)
    return {"ignored_starts": starts, "last_ignored_ms": last_ms}
