"""Operator commands for the events that block their keys.

    hook.retry [handler]               -> true
    hook.give_up [handler, revision]   -> whether the event is unfinished

The retries are in the memory of the handler's members, so these operations only leave a note for
them (`hooks/execution/work/unblocking.py`).
"""

from typing import Any, Final

import msgpack

from hooks.replicated import handler_groups, pauses, registrations
from pubsub import group_reads
from pubsub.apply import Apply
from pubsub.group_state import given_up, inheritance, worker_losses
from pubsub.group_state.group_tables import Group, load_group, record_change
from pubsub.group_state.heirs import is_addressed_to
from tremula.events.topics import compiled
from tremula.runtime.api.delivery import to_delivery
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SINCE: Final = 17  # entry version


def retry(apply: Apply, handler: Any) -> bool | Rejection:
    """Apply `hook.retry`: end the backoff of a handler's failed events."""
    groups = _groups_of(apply, handler)
    if isinstance(groups, Rejection):
        return groups
    pauses.record_enabling(apply, handler, [each.name for each in groups])
    for group in groups:
        worker_losses.forgive(apply, group.name)
        record_change(apply, group.name)
    return True


def give_up(apply: Apply, handler: Any, revision: Any) -> bool | Rejection:
    """Apply `hook.give_up`: end the retries of an event."""
    groups = _groups_of(apply, handler)
    if isinstance(groups, Rejection):
        return groups
    if not is_count(revision, 1):
        return malformed("revision: expected a positive integer")
    if (event := apply.event_at(revision)) is None:
        return False
    delivery, is_unfinished = to_delivery(event), False
    for group in groups:
        is_own = is_addressed_to(apply.connection, event, group.name)
        if not (is_own or compiled(group.pattern).matches(delivery.topic)):
            continue
        if not inheritance.position_of(apply.connection, group).covers(
            delivery.order_key, revision
        ):
            given_up.add(apply.connection, group.id, revision)
            record_change(apply, group.name)
            is_unfinished = True
    return is_unfinished


def note_deploy(apply: Apply, handler: str) -> None:
    """Let the events that have killed their workers try the new code."""
    if apply.version >= SINCE:
        for group in handler_groups.of_handler(apply.connection, handler):
            worker_losses.forgive(apply, group)


def _groups_of(apply: Apply, handler: Any) -> list[Group] | Rejection:
    """Return a handler's groups, unless no member would read a note."""
    connection = apply.connection
    row = registrations.find(connection, handler) if isinstance(handler, str) else None
    if row is None:
        shown = handler if isinstance(handler, str) else "?"
        return Rejection("unknown_handler", f'there is no handler "{shown}"')
    policy = msgpack.unpackb(row.policy)
    if policy.get("queue"):
        return malformed(f'handler: "{handler}" runs in jobs: use `cluster job retry`')
    if policy.get("keys") is not None:
        return malformed(f'handler: "{handler}" is a hook on keys, which retries every 30 s')
    if not row.enabled:
        return Rejection("handler_disabled", f'handler "{handler}" is disabled; enable it first')
    names = handler_groups.of_handler(connection, handler)
    if not row.is_webhook and not any(group_reads.members_of(connection, each) for each in names):
        detail = f'no node or worker runs "{handler}"; its events are retried when one starts'
        return Rejection("no_handler", detail)
    return [group for name in names if (group := load_group(connection, name))]
