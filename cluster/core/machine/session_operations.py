"""The operations that open, close and expire client sessions."""

from typing import Any

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.sessions import OWNED_SINCE
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


def open_session(apply: ApplyContext) -> int | Rejection:
    """`session.open []` -> client_id."""
    owner = apply.actor if apply.version >= OWNED_SINCE else None
    result = apply.sessions.open(apply.next_client_id, apply.elapsed_ms, owner)
    if result.__class__ is int:
        apply.next_client_id += 1
    return result


def close_session(apply: ApplyContext, client_id: Any) -> bool | Rejection:
    """`session.close [client_id]` -> whether the caller had such a session."""
    if not is_count(client_id):
        return malformed("session.close: expected an integer")
    if not apply.sessions.may_use(apply.sessions.owner(client_id), apply.actor):
        return False
    return apply.sessions.close(client_id)


def expire_sessions(apply: ApplyContext, up_to_elapsed_ms: Any) -> int | Rejection:
    """`session.expire [up_to_elapsed_ms]` -> how many sessions expired, never beyond the
    clock."""
    if not is_count(up_to_elapsed_ms):
        return malformed("session.expire: expected a non-negative integer")
    return apply.sessions.expire(min(up_to_elapsed_ms, apply.elapsed_ms))
