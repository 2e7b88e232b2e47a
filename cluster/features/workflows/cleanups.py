"""Remember that a run has cleaned up after an exception that its journal does not explain.

Such an exception comes from the workflow function's own code, so a replay may not raise it again.
The run would then continue from a state that it has undone. The worker makes the decisions
(tremula/workflows/cleanups.py), from what these tables hold:

- `workflow_cleanups`: the entries that were started under such an exception;
- `workflow_cleanup_rules`: the runs that may not continue after that, and those that were stopped.

They contain no data of the run, so nothing in them is redacted or erased.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows.table import EntryRow
from tremula.limits.workflows import RECEIPTS_MAX
from tremula.values.arguments import is_count

SINCE: Final = 16  # entry version

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS workflow_cleanups(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    swallowed_at INTEGER,            -- see JournalEntry
    PRIMARY KEY(run, number)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS workflow_cleanup_rules(
    id INTEGER PRIMARY KEY,          -- of its job
    retry_after_cleanup INTEGER NOT NULL,
    needs_force INTEGER NOT NULL     -- no attempt calls the function until a retry is forced
) STRICT;
CREATE TRIGGER IF NOT EXISTS workflow_cleanup_deleted AFTER DELETE ON workflow_entries BEGIN
    DELETE FROM workflow_cleanups WHERE run = old.run AND number = old.number;
END;
CREATE TRIGGER IF NOT EXISTS workflow_cleanup_rule_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM workflow_cleanup_rules WHERE id = old.id;
END;
"""


class Rule(NamedTuple):
    """A row of `workflow_cleanup_rules`. The defaults apply to a run without one."""

    retry_after_cleanup: bool = True
    needs_force: bool = False
    is_stored: bool = False


def rule_of(connection: apsw.Connection, run_id: int) -> Rule:
    query = "SELECT retry_after_cleanup, needs_force FROM workflow_cleanup_rules WHERE id = ?"
    row = connection.execute(query, (run_id,)).get
    return Rule() if row is None else Rule(bool(row[0]), bool(row[1]), is_stored=True)


def forbid_retries(apply: ApplyContext, run_id: int) -> None:
    """Record that a run may not continue after a cleanup. That outlasts its restarts."""
    apply.execute("INSERT OR IGNORE INTO workflow_cleanup_rules VALUES(?, 0, 0)", (run_id,))


def mark(apply: ApplyContext, entry: EntryRow) -> None:
    statement = "INSERT OR IGNORE INTO workflow_cleanups VALUES(?, ?, NULL)"
    apply.execute(statement, (entry.run, entry.number))


def is_list_of_pairs(given: object) -> bool:
    if not (isinstance(given, list) and len(given) <= RECEIPTS_MAX):
        return False
    return all(type(each) is list and [*map(is_count, each)] == [True, True] for each in given)


def mark_swallowed(apply: ApplyContext, run_id: int, pairs: Iterable[Sequence[int]]) -> None:
    """Record, for the number of each marked entry, that of the entry which follows its handler."""
    apply.connection.executemany(
        "UPDATE workflow_cleanups SET swallowed_at = ?"
        " WHERE run = ? AND number = ? AND swallowed_at IS NULL",
        [(following, run_id, number) for number, following in pairs],
    )


def require_force(apply: ApplyContext, run_id: int) -> None:
    apply.execute(
        "INSERT INTO workflow_cleanup_rules VALUES(?, 1, 1)"
        " ON CONFLICT DO UPDATE SET needs_force = 1",
        (run_id,),
    )


def force(apply: ApplyContext, run_id: int) -> None:
    """Let a run continue despite the cleanup that it has done so far."""
    if apply.version < SINCE:
        return
    apply.execute("UPDATE workflow_cleanup_rules SET needs_force = 0 WHERE id = ?", (run_id,))
    apply.execute("DELETE FROM workflow_cleanups WHERE run = ?", (run_id,))
