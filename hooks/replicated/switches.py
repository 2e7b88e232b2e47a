"""Operator commands that enable, disable and forget a registered handler.

    hook.enable [handler, start | nil]     -> whether it was disabled
    hook.disable [handler, reason | nil]   -> whether it was enabled
    hook.forget [handler]                  -> true

A disabled handler keeps its position, and its events wait in the log. Operations are deterministic
and never raise on bad input.
"""

from typing import Any, Final

from hooks.configuration.definition import group_name, handler_of
from hooks.limits import REASON_BYTES_MAX
from hooks.replicated import (
    abandoned,
    deploys,
    handler_groups,
    hazards,
    key_outcomes,
    pauses,
    worker_hooks,
)
from hooks.replicated.registrations import StoredHandler, concerns_residents, find, record_change
from pubsub import groups
from pubsub.apply import Apply
from pubsub.group_state import call_table, heirs, timer_table
from pubsub.group_state.group_tables import load_group
from tremula.events.event import HOOK_DISABLED, HOOK_ENABLED
from tremula.values.rejection import Rejection

CALLS_SETTLED_SINCE: Final = 16  # entry version
FAILED_FOR_LONG: Final = "its receiver has failed for long: "
"""The start of the stored reason for disabling a handler. The last error follows it.

Do not reword it: redaction recognises stored reasons by it.
"""


def enable(apply: Apply, handler: Any, start: Any = None) -> bool | Rejection:
    """Resume a disabled handler at its current position, or at `start` (as in `group.seek`).

    Its breakers close, but a paused group stays paused. If the handler is already enabled, return
    False and change nothing, not even its position.
    """
    known = _find(apply, handler)
    if known is None:
        return _unknown(handler)
    if known.enabled:
        return False
    if apply.connection.execute(
        "SELECT 1 FROM endpoints WHERE id = ? AND is_verified = 0", (handler,)
    ).get:
        detail = f'"{handler}" cannot be enabled until its receiver is verified'
        return Rejection("webhook_unverified", f"{detail}: run `cluster webhook enable`")
    own_groups = handler_groups.of_handler(apply.connection, handler)
    abandoned.protect_again(apply, handler)
    if start is not None:
        used = [group for group in own_groups if handler_groups.matches_scope(group, known.scope)]
        if not used:
            detail = f'handler "{handler}" has no group yet; enable it without a start'
            return Rejection("unknown_group", detail)
        for group in used:
            floor = key_outcomes.seek(apply, group, start)
            if isinstance(floor, Rejection):
                return floor
    apply.connection.execute(
        "UPDATE hooks SET enabled = 1, disabled_reason = NULL WHERE name = ?", (handler,)
    )
    handler_groups.release(apply, own_groups)
    if concerns_residents(apply.connection, handler):
        record_change(apply.connection)
    apply.emit(HOOK_ENABLED, None, (handler,), apply.meta)
    pauses.record_enabling(apply, handler, own_groups)
    return True


def disable(apply: Apply, handler: Any, reason: Any = None) -> bool | Rejection:
    """Disable a handler on all nodes, letting running attempts finish. False if it already was."""
    if reason is not None and not (
        isinstance(reason, str) and len(reason.encode("utf-8", "replace")) <= REASON_BYTES_MAX
    ):
        return Rejection(
            "malformed", f"reason: expected a string of at most {REASON_BYTES_MAX} bytes or nil"
        )
    known = _find(apply, handler)
    if known is None:
        return _unknown(handler)
    if not known.enabled:
        return False
    apply.connection.execute(
        "UPDATE hooks SET enabled = 0, disabled_reason = ? WHERE name = ?", (reason, handler)
    )
    handler_groups.hold(apply, handler_groups.of_handler(apply.connection, handler))
    apply.connection.execute("DELETE FROM failing_handlers WHERE name = ?", (handler,))
    if concerns_residents(apply.connection, handler):
        record_change(apply.connection)
    apply.emit(HOOK_DISABLED, None, (handler, reason), apply.meta)
    return True


def forget(apply: Apply, handler: Any) -> bool | Rejection:
    """Permanently delete a removed handler with its groups, positions, timers and dead letters.

    Its waiting calls expire, unless a successor has inherited them.
    """
    if _find(apply, handler) is None:
        return _unknown(handler)
    connection = apply.connection
    if connection.execute("SELECT 1 FROM endpoints WHERE id = ?", (handler,)).get:
        detail = f'"{handler}" is a stored webhook: remove it with `cluster webhook delete`'
        return Rejection("handler_in_use", detail)
    node = connection.execute(
        "SELECT node FROM hook_nodes WHERE name = ? ORDER BY node LIMIT 1", (handler,)
    ).get
    if node is not None:
        return Rejection("handler_in_use", f'node "{node}" has handler "{handler}"')
    if refusal := worker_hooks.refuse_with_workers(connection, handler):
        return refusal
    worker_hooks.delete(connection, handler)
    addressees = []
    if apply.version >= CALLS_SETTLED_SINCE:
        addressees = heirs.keep_heirs(connection, group_name(handler))
    for group in handler_groups.of_handler(connection, handler):
        groups.delete_group(apply, group)
    for group in addressees:
        if not (heirs.heirs_of(connection, group) or load_group(connection, group)):
            call_table.expire_all(connection, str(handler_of(group)))
    for table in ("hooks", "failing_handlers"):
        connection.execute(f"DELETE FROM {table} WHERE name = ?", (handler,))
    connection.execute("DELETE FROM deliveries WHERE handler = ?", (handler,))
    deploys.forget(apply, handler)
    hazards.dismiss(apply, handler)
    timer_table.transfer(connection, group_name(handler), None)
    record_change(connection)
    return True


def _find(apply: Apply, handler: Any) -> StoredHandler | None:
    return find(apply.connection, handler) if isinstance(handler, str) else None


def _unknown(handler: Any) -> Rejection:
    shown = handler if isinstance(handler, str) else "?"
    return Rejection("unknown_handler", f'there is no handler "{shown}"')
