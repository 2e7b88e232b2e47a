"""Charge the operations of principals that have a daily write quota.

For such a caller, the state machine runs each operation through `run_metered`. That computes the
size of the write from its arguments, runs it, and charges the quota only if it has written
something. A request that contains other operations pays once for all of them: while it runs,
`apply.payer` names who pays, and `apply.is_prepaid` keeps the inner operations from paying again.

Quotas are part of the replicated state, so they hold across nodes, failovers and restarts. A retry
that gets its session's stored result never comes here.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from cluster.core.machine.access import quota_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.growth import added_bytes
from cluster.core.machine.nesting import Unapplied, nesting_of
from cluster.core.machine.registry import RegisteredOperation
from pubsub.consumer_groups import capacity
from tremula.events.calls import FINISH_CALL
from tremula.requests import REQUESTS
from tremula.values.rejection import Rejection

_ORDERS: Final = 6  # the position of that argument of `group.checkpoint`


def run_metered(
    apply: ApplyContext, name: str, operation: RegisteredOperation, args: list[Any]
) -> Any:
    """Apply an operation for which `apply.is_metered` holds, unless it exceeds the quota."""
    run: Callable[[], Any] = partial(operation.function, apply, *args)
    if operation.revocable:
        run = partial(apply.atomically, run)
    row, payer = REQUESTS[name], apply.payer or apply.actor or ""
    if operation.changes_access:
        return _access_refusal(payer, name, args) or run()
    size = 0 if apply.is_prepaid or _is_free(apply, name, args) else _size(apply, name, args)
    account = quota_table.find(apply.connection, payer, apply.wall_ms) if size else None
    if account is None:
        return run()
    charged = partial(_run_and_charge, apply, account, size, name, args, run)
    refusal = account.refusal(size)
    if refusal is None:
        return charged()
    # The quota is too small, but the request may write less than its size or nothing, as when its
    # message id is a duplicate. If a savepoint can undo it, run it to find out.
    return apply.atomically(charged) if row.effect or nesting_of(row).is_atomic else refusal


def _is_free(apply: ApplyContext, name: str, args: list[Any]) -> bool:
    """Return whether an operation is not charged itself. Its inner ones are, when they run."""
    if name == "group.checkpoint":  # with `orders`, it returns the events that exceed the quota
        return len(args) > _ORDERS and args[_ORDERS] is not None
    if name == FINISH_CALL:  # outside of effects, it reports a failure
        return apply.handled_revision is None and apply.version >= capacity.SINCE
    return REQUESTS[name].nests == "request"  # such as `veto.override`


def _size(apply: ApplyContext, name: str, args: list[Any]) -> int:
    """Return the bytes that a request writes, including stored values that it writes again."""
    return added_bytes(name, args) + nesting_of(REQUESTS[name]).rewritten_bytes(apply, args)


def _run_and_charge(
    apply: ApplyContext,
    account: quota_table.Account,
    size: int,
    name: str,
    args: list[Any],
    run: Callable[[], Any],
) -> Any:
    """Run an operation and charge what it wrote. If that exceeds the quota, return a rejection."""
    row, connection = REQUESTS[name], apply.connection
    changes, first_event = apply.count_written_rows(), len(apply.packed_events)
    outer = apply.payer, apply.is_prepaid
    apply.payer, apply.is_prepaid = account.principal, bool(row.nests)
    result = run()
    apply.payer, apply.is_prepaid = outer
    is_rejected = isinstance(result, Rejection | Unapplied)
    if not is_rejected and (applied := nesting_of(row).applied):
        size = _size(apply, name, applied(args, result))
    emitted = sum(map(len, apply.packed_events[first_event:]))
    has_written = emitted or (not is_rejected and connection.total_changes() != changes)
    if not size or not has_written:
        return result
    if refusal := account.refusal(size):
        return refusal
    # Events can be larger than their request, as for a redrive, so charge the larger size. What
    # inner operations have already paid is subtracted from the size of the events.
    now = quota_table.find(connection, account.principal, apply.wall_ms) or account
    quota_table.charge(connection, now, max(size, emitted - now.used_bytes + account.used_bytes))
    return result


def _access_refusal(principal: str, name: str, args: list[Any]) -> Rejection | None:
    """Keep an admin with a quota from lifting it, and from getting another identity."""
    is_own = bool(args) and principal == quota_table.principal_of(str(args[0]), is_token=True)
    if name == "token.revoke" or (name == "access.rotate" and is_own):
        return None
    return Rejection(
        "quota_restricted",
        f"{principal} has a quota, so it may only revoke tokens and rotate itself: use an admin "
        "without a quota",
    )
