"""Consumer group operations that depend on the state of the group's handler.

A handler has one group, or one per node with node scope. Disabling a handler *holds* its groups,
which is separate from pausing them. A group becomes unused when no node has the handler, its own
node does not have it, or the scope or name has changed. An unused group keeps its position and its
dead letters, but retention does not wait for it.

An operation that changes handlers first records `usage_by_handler`. Afterwards it calls `settle`,
which tells retention about the groups that have become used or unused. `define` and `resume` wrap
the operations of `pubsub`, so that these cannot start the group of a disabled handler.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import apsw
import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import (
    GROUP_PREFIX,
    NODE_SEPARATOR,
    HandlerType,
    group_name,
    handler_of,
)
from hooks.configuration.terms import Scope
from hooks.replicated import key_passes
from pubsub import group_reads, groups
from pubsub.apply import Apply
from pubsub.consumer_groups import group_control
from tremula.values.rejection import Rejection

_NODE: Final = Scope.NODE.value
WEBHOOK_PREFIX: Final = "ep_"
_WEBHOOK_GROUPS_CHECKED_SINCE: Final = 10  # entry version


def by_handler(connection: apsw.Connection) -> dict[str, list[str]]:
    """Return the groups of each handler, by handler name, without on-demand webhooks."""
    found: dict[str, list[str]] = {}
    for group in group_reads.patterns(connection):
        handler = handler_of(group)
        if handler is not None:
            found.setdefault(handler, []).append(group)
    return found


def of_handler(connection: apsw.Connection, handler: str) -> list[str]:
    """Return the groups of one handler, in order."""
    rows = connection.execute(
        "SELECT name FROM consumer_groups WHERE name = ?1 UNION ALL"
        " SELECT name FROM consumer_groups WHERE name >= ?1 || ?2 AND name < ?1 || ?3",
        (group_name(handler), NODE_SEPARATOR, chr(ord(NODE_SEPARATOR) + 1)),
    )
    return sorted(group for (group,) in rows if handler_of(group) == handler)


def matches_scope(group: str, scope: str) -> bool:
    """Return whether a group's name has the form that handlers of this scope use."""
    return (NODE_SEPARATOR in group) == (scope == _NODE)


def usage(connection: apsw.Connection, handler: str, own_groups: Iterable[str]) -> dict[str, bool]:
    """Return whether each of a handler's groups is in use. All are, if it is not registered.

    With node scope, a group is in use if its node has the handler or has never registered.
    """
    row: Any = connection.execute(
        "SELECT removed OR name IN (SELECT old FROM hook_renames), scope FROM hooks WHERE name = ?",
        (handler,),
    ).fetchone()
    if row is None:
        return dict.fromkeys(own_groups, True)
    removed, scope = row
    return {
        group: not removed
        and matches_scope(group, scope)
        and (
            scope != _NODE
            or _node_has_handler(connection, group.partition(NODE_SEPARATOR)[2], handler)
        )
        for group in own_groups
    }


def usage_by_handler(
    connection: apsw.Connection,
    own_groups: Mapping[str, list[str]],
    handlers: Iterable[str],
    node: str,
) -> dict[str, dict[str, bool]]:
    """Return `usage` for each of `handlers` and for each handler with a group on `node`."""
    with_group = (name for name, own in own_groups.items() if group_name(name, node) in own)
    return {
        name: usage(connection, name, own_groups.get(name, []))
        for name in dict.fromkeys((*handlers, *with_group))
    }


def settle(apply: Apply, used_before: Mapping[str, Mapping[str, bool]]) -> None:
    """Update retention protection for the groups whose use changed since `usage_by_handler`.

    The other groups keep whatever an operator has set.
    """
    for handler, before in used_before.items():
        now = usage(apply.connection, handler, before)
        for group, was_used in before.items():
            if now[group] != was_used:
                group_control.protect(apply, group, now[group])


def hold(apply: Apply, own_groups: Iterable[str]) -> None:
    """Stop delivery in the groups of a disabled handler."""
    for group in own_groups:
        group_control.hold(apply, group)


def release(apply: Apply, own_groups: Iterable[str]) -> None:
    """Resume delivery in a handler's groups, except those that are also paused."""
    for group in own_groups:
        group_control.release(apply, group)


def remove_of_node(apply: Apply, node: str) -> None:
    """Remove a node's groups for node-scoped handlers."""
    for group in group_reads.patterns(apply.connection):
        if group.startswith(GROUP_PREFIX) and group.partition(NODE_SEPARATOR)[2] == node:
            groups.delete_group(apply, group)


def define(apply: Apply, group: Any, *arguments: Any, may_sleep: bool = False) -> int | Rejection:
    """Define a group, taking its handler's state into account.

    A disabled handler's group starts out held. A removed handler's group does not block retention.
    """
    if refusal := _check_webhook_group(apply, group, *arguments[:2]):
        return refusal
    handler = handler_of(group) if isinstance(group, str) else None
    may_join = handler is not None and apply.version >= hook_groups.SINCE
    floor = groups.define(apply, group, *arguments, may_sleep=may_sleep, may_join_patterns=may_join)
    if isinstance(floor, Rejection):
        return floor
    if handler is not None:
        if is_disabled(apply.connection, handler):
            group_control.hold(apply, group)
        if not usage(apply.connection, handler, [group])[group]:
            group_control.protect(apply, group, False)
        key_passes.follow_policy(apply, [group])
    return floor


def resume(apply: Apply, group: Any) -> bool | Rejection:
    """`group.resume`: end a pause. A disabled handler's group stays held until it is enabled."""
    handler = handler_of(group) if isinstance(group, str) else None
    if handler is not None and is_disabled(apply.connection, handler):
        described = group_reads.describe(apply.connection, group)
        if not (described and described["paused"] and described["held"]):
            detail = f'handler "{handler}" is disabled; enable it instead'
            return Rejection("handler_disabled", detail)
    return group_control.resume(apply, group)


def _check_webhook_group(
    apply: Apply, group: Any, pattern: Any, partitions: Any
) -> Rejection | None:
    """Refuse a definition from a node that has not applied a webhook's deletion or change yet. It
    would recreate the group of a deleted webhook, or change that of its successor."""
    if apply.version < _WEBHOOK_GROUPS_CHECKED_SINCE:
        return None
    name = handler_of(group) if isinstance(group, str) else None
    if not (name and name.startswith(WEBHOOK_PREFIX)):
        return None
    packed = apply.connection.execute("SELECT policy FROM hooks WHERE name = ?", (name,)).get
    if packed is None:
        return Rejection("unknown_webhook", f'there is no webhook "{name}"')
    policy = msgpack.unpackb(packed)
    if (pattern, partitions) == (policy["pattern"], policy["partitions"]):
        return None
    detail = f'"{name}" has another pattern or number of partitions: update the webhook instead'
    return Rejection("definition_conflict", detail)


def is_disabled(connection: apsw.Connection, handler: str) -> bool:
    """Return whether a handler is registered and disabled."""
    enabled: Any = connection.execute("SELECT enabled FROM hooks WHERE name = ?", (handler,)).get
    return bool(enabled == 0)


def _node_has_handler(connection: apsw.Connection, node: str, handler: str) -> bool:
    found: Any = connection.execute(
        "SELECT 1 FROM hook_nodes WHERE node = ?1 AND name = ?2"
        " UNION ALL SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM hook_members WHERE node = ?1)",
        (node, handler),
    ).get
    return found is not None


def stops_writers(connection: apsw.Connection, group: str) -> bool:
    """Return whether the log's cap waits for a protected group.

    A receiver or a disabled handler may never return, and a hook on keys needs no old events.
    """
    query = "SELECT enabled, policy FROM hooks WHERE name = ?"
    row: Any = connection.execute(query, (handler_of(group),)).get
    if row is None:
        return True
    enabled, policy = row[0], msgpack.unpackb(row[1])
    is_webhook = policy["type"] == HandlerType.WEBHOOK or policy.get("is_webhook")
    return bool(enabled) and not is_webhook and policy.get("keys") is None
