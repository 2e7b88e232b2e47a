"""Make a run's call to a hook, and record its outcome in the journal (docs/adr/0110).

The call is an ordinary one (cluster/features/handlers/calls.py). It can commit only while its entry
waits: the apply that ends the call ends the entry, and `journal.stop_waiting` expires the call of
an entry that ends in any other way.
"""

import json
from base64 import b64encode
from contextlib import suppress
from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import details, journal, operations, table
from cluster.features.workflows.table import EntryRow, RunRow
from pubsub.group_state import call_table
from pubsub.group_state.effect_unit import meta_of_job
from tremula.events import calls
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.limits.workflows import CALL_RETRY_MS, UNKNOWN_HANDLER_MS
from tremula.protocol import CALL
from tremula.values.arguments import is_count, malformed
from tremula.values.encoding import shorten
from tremula.values.rejection import Rejection
from tremula.workflows.entries import (
    ABANDONED_ERROR,
    CANCELLED,
    COMPLETED,
    FAILED,
    READY,
    WAITING,
    WITHDRAWN,
)

_ERROR_TYPES: Final = {calls.DECLINED: "Decline", calls.EXPIRED: "CallExpired"}


@journal.under_lease
def call(
    apply: ApplyContext, run: RunRow, effects: Any, name: Any, given: Any
) -> list[Any] | Rejection:
    """Apply `workflow.call`. A refusal is recorded too, so that the function can compensate."""
    if problem := operations.validate_unit(apply, effects):
        return problem
    given = details.parse(apply, given)
    if isinstance(given, Rejection):
        return given
    entry = journal.open_entry(apply, run, name, "call", will_wait=bool(effects))
    if isinstance(entry, Rejection):
        return entry
    if entry.state == WAITING and not effects:
        journal.stop_waiting(apply, entry)
    elif entry.state != READY:
        return journal.keep(apply, run, entry, given)
    if not given.is_cleanup and journal.is_cancelled(run, given):
        return journal.save(apply, run, entry, CANCELLED, given)
    if not effects:
        return _abandon(apply, run, entry, given)

    row = table.CallRow(run.id, entry.number)
    match effects:
        case [[_, [[operation, args]], *trace]] if operation == CALL and _is_call(args):
            topic, key, *_, handler, timeout_ms = args
            row.handler = shorten(handler, NAME_BYTES_MAX)
            row.topic = topic and shorten(topic, NAME_BYTES_MAX)
            row.key = key and shorten(key, KEY_BYTES_MAX)
            made = _send(apply, run.id, args, *trace)
        case [[_, [[operations.VETO_REFUSAL, args]], *_]]:
            timeout_ms = 0
            made = apply.run(operations.VETO_REFUSAL, args)
        case _:
            return malformed(f"workflow.call: expected one {CALL} with all its arguments")

    entry.attempts += 1
    entry.result = None
    entry.revision = apply.revision
    size = len(f"{row.handler}{row.topic}{row.key}")
    state = WAITING
    if isinstance(made, Rejection):
        size += journal.add_failure(apply, entry, f"CallFailed: {made.detail}")
        if entry.attempts * CALL_RETRY_MS <= _retry_period_ms(made, timeout_ms):
            entry.due_ms = apply.steady_ms + CALL_RETRY_MS
        else:
            row.status = made.code
            state = FAILED
    else:
        (row.id,) = made
        # It may wait for days, so it counts only once it ends. Or one hook could stop all calls.
        call_table.add_to_totals(apply.connection, -1, 0)
    table.store(apply.connection, row)
    return journal.save(apply, run, entry, state, given, size)


def _abandon(
    apply: ApplyContext, run: RunRow, entry: EntryRow, given: details.CallDetails
) -> list[Any]:
    """Fail an entry whose call was withdrawn, or never made."""
    row = table.call_of(apply.connection, entry) or table.CallRow(run.id, entry.number)
    row.status = WITHDRAWN
    table.store(apply.connection, row)
    entry.result = None
    size = journal.add_failure(apply, entry, ABANDONED_ERROR)
    return journal.save(apply, run, entry, FAILED, given, size)


def _is_call(args: Any) -> bool:
    """Check the arguments that the journal needs. The call itself validates all of them."""
    match args:
        case [str() | None, str() | None, _, _, _, str(), timeout_ms]:
            return is_count(timeout_ms)
    return False


def _send(apply: ApplyContext, run_id: int, args: Any, traceparent: str | None = None) -> Any:
    """Make a call whose cause is the run, and return `[id]` or a rejection."""
    meta = apply.meta
    apply.meta = meta_of_job(apply, run_id, traceparent)
    made = apply.run_request(CALL, args)
    apply.meta = meta
    return made


def _retry_period_ms(refusal: Rejection, timeout_ms: int) -> int:
    """Return for how long a refused call is repeated."""
    if refusal.code == "unknown_handler":  # a new worker may claim runs before it registers hooks
        return min(timeout_ms, UNKNOWN_HANDLER_MS)
    return timeout_ms if refusal == call_table.FULL else 0


def record_outcome(
    apply: ApplyContext, call_id: int, status: str, payload: bytes, content_type: str | None
) -> None:
    """End the entry that waits for a call, if there is one. Hot path.

    The outcome is stored even in a full journal, because the hook's writes commit with it.
    """
    row = table.call_with_id(apply.connection, call_id)
    if row is None or row.status is not None:
        return
    call_table.add_to_totals(apply.connection, 1, 0)
    row.status = status
    row.is_binary = status == calls.RETURNED and content_type is None
    table.store(apply.connection, row)
    entry = table.entry_at(apply.connection, row.run, row.number)
    text = f'"{b64encode(payload).decode()}"' if row.is_binary else payload.decode(errors="replace")
    size = 0
    if status in (calls.RETURNED, calls.DECLINED):
        entry.result = text
        size += len(text.encode())
    if status != calls.RETURNED:
        size += _add_failure(apply, entry, status, text)
    journal.resolve(apply, entry, COMPLETED if status == calls.RETURNED else FAILED, size)


def _add_failure(apply: ApplyContext, entry: EntryRow, status: str, text: str) -> int:
    # Of `[reason, details]`, only the string is parsed: Python's limits for the rest may differ.
    if status == calls.DECLINED and text.startswith('["'):
        with suppress(ValueError):
            reason, _ = json.JSONDecoder().raw_decode(text, 1)
            text = reason.encode(errors="replace").decode()
    return journal.add_failure(apply, entry, f"{_ERROR_TYPES.get(status, 'CallFailed')}: {text}")
