"""The operations of calls: make one, finish it with its hook's effects, and expire it.

A *call* is an event that is addressed to one hook, whose caller waits for the result. Its id is the
revision of that event, and it has a row with a deadline. The hook's writes (its *effects*) are
committed together with `call.finish`, which stores the outcome in the row. After the deadline,
`call.finish` is rejected and the effects with it, so an expired call has changed nothing.
"""

from collections import deque
from typing import Any, Final

from cluster.core.machine import idempotency
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.publishing import publish_problem
from hooks.configuration.definition import group_name
from hooks.replicated import callable_hooks
from pubsub.group_state import call_table
from pubsub.group_state.call_summaries import CallSummaries
from tremula.events import calls, sources
from tremula.events.event import GROUP_CALLED
from tremula.limits.events import (
    NAME_BYTES_MAX,
    REPLACED_BYTES_MAX,
    REPLY_KEPT_MS,
    REPLY_MS_MAX,
    REQUESTS_EXPIRED_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_ANY_TOPIC: Final = "t"  # to validate content without a topic
_DELETION_STEP_MS: Final = 1_000  # so that one operation deletes the outcomes of a whole second
_ENDED_MAX: Final = 65_536  # a waiter that is missed finds the outcome with its next request
_EXPIRED_TEXT: Final = (
    b"the hook had no result in time; the call has changed nothing, and never will"
)


class EndedCalls(deque[int]):
    """The calls that may have ended since this node's waiters last checked. It is not state."""

    def __init__(self) -> None:
        super().__init__(maxlen=_ENDED_MAX)


def call(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    handler: Any,
    timeout_ms: Any,
) -> list[int] | Rejection:
    """Apply `hook.call`, and return `[id]`. Hot path."""
    name = _validate(apply, topic, key, payload, content_type, headers, handler, timeout_ms)
    if isinstance(name, Rejection):
        return name
    if problem := call_table.reserve(apply.connection, 1):
        return problem
    data = (group_name(name), topic, (payload, content_type, headers), timeout_ms)
    call_id = apply.emit(GROUP_CALLED, key, data, apply.meta)
    call_table.add(apply.connection, [call_id], name, apply.actor, apply.steady_ms + timeout_ms)
    return [call_id]


def call_each(apply: ApplyContext, series: list[list[Any]]) -> list[list[int]]:
    """Apply the first calls of a series, while they are valid and go to the same function."""
    if set(map(len, series)) != {7}:
        return []
    name = _validate(apply, *series[0])
    if isinstance(name, Rejection):
        return []
    first_topic, *_, first_handler, first_timeout_ms = series[0]
    group = group_name(name)
    events = []
    for topic, key, payload, content_type, headers, handler, timeout_ms in series:
        if topic != first_topic or handler != first_handler:
            break
        if type(timeout_ms) is not int or timeout_ms != first_timeout_ms:
            break
        if publish_problem(topic, key, payload, content_type, headers):
            break
        data = (group, topic, (payload, content_type, headers), timeout_ms)
        events.append((GROUP_CALLED, key, data, apply.meta))
    if call_table.reserve(apply.connection, len(events)):
        return []
    call_ids = range(apply.revision + 1, apply.revision + 1 + len(events))
    apply.emit_all(events)
    due_ms = apply.steady_ms + first_timeout_ms
    call_table.add(apply.connection, call_ids, name, apply.actor, due_ms)
    return [[call_id] for call_id in call_ids]


def _validate(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    handler: Any,
    timeout_ms: Any,
) -> str | Rejection:
    """Validate a call, and return the current name of its handler."""
    if not is_text(handler, NAME_BYTES_MAX):
        return malformed("call: expected the name of a handler")
    if not is_count(timeout_ms, 1) or timeout_ms > REPLY_MS_MAX:
        return malformed(f"call: the timeout must be from 1 to {REPLY_MS_MAX} ms")
    checked = _ANY_TOPIC if topic is None else topic
    if problem := publish_problem(checked, key, payload, content_type, headers, "call"):
        return problem
    definition = callable_hooks.find(apply.connection, handler, topic)
    if definition is None:
        return Rejection("unknown_handler", f'there is no handler "{handler}"')
    if topic is None:
        return malformed(f'call: handler "{handler}" has no single topic, so specify one')
    if reason := callable_hooks.call_problem(definition, topic):
        return Rejection("not_callable", reason)
    return definition.name


def finish(
    apply: ApplyContext, call_id: Any, status: Any, payload: Any, content_type: Any
) -> Rejection | None:
    """Apply `call.finish`. Its rejection discards the other effects of the call. Hot path."""
    if not is_count(call_id) or status not in calls.STATUSES:
        return malformed("call.finish: expected the id of a call and a status")
    if problem := publish_problem(_ANY_TOPIC, None, payload, content_type, None, "the result"):
        return problem
    waiting = call_table.find_waiting(apply.connection, call_id)
    if waiting is None:
        return calls.OBSOLETE
    handler, due_ms, key_digest = waiting
    if due_ms <= apply.steady_ms:
        return calls.OBSOLETE
    is_own = apply.source == sources.of_hook(handler)
    if not is_own and not callable_hooks.commits_for(apply, group_name(handler)):
        return calls.OBSOLETE
    _end(apply, [call_id, status, payload, content_type], key_digest)
    return None


def expire(apply: ApplyContext, up_to_steady_ms: Any) -> int | Rejection:
    """Apply `call.expire`, and return how many calls it has ended or deleted."""
    if not is_count(up_to_steady_ms):
        return malformed("call.expire: expected a non-negative integer")
    rows = apply.execute(
        "SELECT id, key_digest, length(payload) FROM calls WHERE due_ms <= ?"
        " ORDER BY due_ms, id LIMIT ?",
        (min(up_to_steady_ms, apply.steady_ms), REQUESTS_EXPIRED_MAX),
    ).fetchall()
    deleted: list[int] = []
    expired = deleted_bytes = 0
    for call_id, key_digest, size in rows:
        if size is None:
            text = _EXPIRED_TEXT
            if key_digest is not None and apply.version >= idempotency.REPEATED_CALLS_SINCE:
                text = calls.EXPIRED_WITH_KEY_TEXT
            _end(apply, [call_id, calls.EXPIRED, text, None], key_digest)
            expired += 1
        elif deleted_bytes < REPLACED_BYTES_MAX:
            deleted.append(call_id)
            deleted_bytes += size
    apply.states[CallSummaries].keep_oldest(apply.connection, len(deleted))
    call_table.delete(apply.connection, deleted, deleted_bytes)
    return expired + len(deleted)


def _end(apply: ApplyContext, outcome: list[Any], key_digest: bytes | None) -> None:
    """Store an outcome for a while, also under the call's idempotency key if it has one."""
    call_id, status = outcome[:2]
    if key_digest is not None:
        result = outcome if status in (calls.RETURNED, calls.DECLINED) else None
        idempotency.settle(apply, key_digest, call_id, result)
    kept_until_ms = apply.steady_ms + REPLY_KEPT_MS
    call_table.end(apply.connection, outcome, kept_until_ms + -kept_until_ms % _DELETION_STEP_MS)
    apply.states[EndedCalls].append(call_id)
    apply.jobs.on_call_ended(outcome)
