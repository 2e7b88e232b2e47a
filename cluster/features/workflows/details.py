"""The details that a worker records besides outcomes, so that a replay sees the same history.

A workflow function is resumed by *replaying* it against its journal, which has an *entry* for each
step or wait. The details of an entry are:

- `fingerprint`: a checksum of the call's arguments.
- `is_in_branch`: a concurrent task of the function has made the call.
- `is_cleanup`: the call runs even in a cancelled run, as it does while an exception is handled.
- `position`: the order in which the function received the outcomes. It is known only afterwards, so
  a later request brings it as a *receipt*, `[name of the entry, position]`.

These are tables of their own, because the tables of entry version 11 cannot be altered.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import cleanups
from cluster.features.workflows.table import EntryRow, RunRow
from pubsub.group_state import job_outputs
from tremula.events.output import STATUS
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.workflows import RECEIPTS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import TIMER_PREFIX

SINCE: Final = 12  # entry version
TIMERS_SINCE: Final = 13
CALLS_SINCE: Final = 15
CLEAN_STOPS_SINCE: Final = 15
ALL_RECEIPTS_SINCE: Final = 15

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS workflow_entry_details(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    fingerprint INTEGER,             -- this and the rest: see JournalEntry
    is_in_branch INTEGER,
    is_cleanup INTEGER,              -- see CallDetails
    position INTEGER,
    interrupted_after_ms INTEGER,
    warning TEXT,
    PRIMARY KEY(run, number)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS workflow_run_details(
    id INTEGER PRIMARY KEY,          -- of its job
    status TEXT                      -- JSON
) STRICT;
CREATE TRIGGER IF NOT EXISTS workflow_details_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM workflow_run_details WHERE id = old.id;
END;
CREATE TRIGGER IF NOT EXISTS workflow_entry_deleted AFTER DELETE ON workflow_entries BEGIN
    DELETE FROM workflow_entry_details WHERE run = old.run AND number = old.number;
END;
"""


class CallDetails(NamedTuple):
    """The `call` argument of a worker's requests. It is optional."""

    fingerprint: int | None = None
    is_in_branch: bool = False
    is_cleanup: bool = False
    is_cancellable: bool = False
    receipts: Sequence[Any] = ()
    retry_after_cleanup: bool = True
    swallowed: Sequence[int] = ()


def parse(apply: ApplyContext, given: Any) -> CallDetails | Rejection:
    """Validate a `call` argument. Hot path."""
    match given:
        case None:
            return CallDetails()
        case [fingerprint, bool(), bool(), bool(), receipts]:
            if is_count(fingerprint) and (receipts == [] or is_list_by_name(receipts, is_count)):
                return CallDetails(*given)
        case [_, _, _, _, _, bool(), list(swallowed)] if apply.version >= cleanups.SINCE:
            is_valid = len(swallowed) <= RECEIPTS_MAX and all(map(is_count, swallowed))
            if is_valid and isinstance(parse(apply, given[:-2]), CallDetails):
                return CallDetails(*given)
    return malformed("call: expected a fingerprint, three flags and receipts")


def is_list_by_name(pairs: Any, is_valid: Callable[[Any], bool]) -> bool:
    """Check a list of `[name of an entry, value]`."""
    if not isinstance(pairs, list) or len(pairs) > RECEIPTS_MAX:
        return False
    for pair in pairs:
        if not (isinstance(pair, list) and len(pair) == 2):
            return False
        if not (is_text(pair[0], NAME_BYTES_MAX) and is_valid(pair[1])):
            return False
    return True


def store(apply: ApplyContext, run: RunRow, entry: EntryRow, call: CallDetails) -> None:
    """Store the details of a call whose entry was just saved. Hot path."""
    is_new = entry.number == run.next_number
    if is_new and call.fingerprint is not None:
        apply.execute(
            "INSERT INTO workflow_entry_details(run, number, fingerprint, is_in_branch, is_cleanup)"
            " VALUES(?, ?, ?, ?, ?)",
            (run.id, entry.number, call.fingerprint, call.is_in_branch, call.is_cleanup),
        )
    for name, position in call.receipts:
        set_detail(apply, run, name, "position", position)
    if not call.retry_after_cleanup:
        cleanups.forbid_retries(apply, run.id)
    if call.swallowed:
        cleanups.mark_swallowed(apply, run.id, [(each, entry.number) for each in call.swallowed])


def set_detail(
    apply: ApplyContext, run: RunRow, name: str, column: str, value: int | str | None
) -> None:
    """Set one detail of the entry with this name, if there is such an entry. Hot path."""
    apply.execute(
        f"INSERT INTO workflow_entry_details(run, number, {column})"
        " SELECT run, number, ?1 FROM workflow_entries WHERE run = ?2 AND restarts = ?3"
        f" AND name = ?4 ON CONFLICT DO UPDATE SET {column} = ?1",
        (value, run.id, run.restarts, name),
    )


def is_timer(apply: ApplyContext, name: str) -> bool:
    """Check whether an entry stands for a timer of the event loop, and so has no call."""
    return apply.version >= TIMERS_SINCE and name.startswith(TIMER_PREFIX)


def is_compensation(apply: ApplyContext, entry: EntryRow) -> bool:
    """Check whether an entry is work with which the function handles an exception."""
    if entry.kind not in ("step", "children", "call"):
        return False
    query = "SELECT is_cleanup FROM workflow_entry_details WHERE run = ? AND number = ?"
    return bool(apply.execute(query, (entry.run, entry.number)).get)


def set_status(apply: ApplyContext, run_id: int, status: str) -> None:
    apply.execute(
        "INSERT INTO workflow_run_details(id, status) VALUES(?1, ?2)"
        " ON CONFLICT DO UPDATE SET status = ?2",
        (run_id, status),
    )
    if run_id in apply.followed_jobs:
        job_outputs.emit(apply, run_id, STATUS, data=status)
