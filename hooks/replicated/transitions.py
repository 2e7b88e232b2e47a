"""Move a handler's position to its new consumer group or partitions after a deploy.

A deploy may change a handler's name, scope, partitions or patterns. `deploys` then links the new
group (the *heir*) to the old ones (its *sources*). This module finishes that *transition* when a
node or worker with the new *policy* (the handler's settings) calls `group.define`.

The call is rejected with `deploy_waiting` until the members of the old policy have checkpointed and
left. So no event runs twice or out of order. The group is then rebuilt from the old positions: by
`_inherit` for an ordinary handler, or by `_merge` for a `HookGroup`, which has a position for the
pattern of each of its functions.
"""

from collections.abc import Mapping
from typing import Any

import apsw
import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import NODE_SEPARATOR, handler_of
from hooks.replicated import deploys, handler_groups, registrations
from pubsub.apply import Apply
from pubsub.group_state import former_patterns, group_settings, inheritance
from pubsub.group_state.group_tables import Group, load_group
from pubsub.group_state.heirs import heirs_of
from tremula.events.topics import split_patterns
from tremula.jobs.states import RUNNING
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values.rejection import Rejection


def define(
    apply: Apply, group: Any, pattern: Any, partitions: Any, *arguments: Any
) -> int | Rejection:
    """`group.define`: finish the transition of a handler's group, and define the group."""
    if apply.version < deploys.SINCE:
        return handler_groups.define(apply, group, pattern, partitions, *arguments)
    connection = apply.connection
    row = load_group(connection, group)
    policy = None if row is None else _declared_policy(connection, row)
    if row is not None and policy is not None:
        merges = _merges_patterns(row, policy)
        is_enforced = merges or row.pattern == policy["pattern"]
        if is_enforced and pattern != policy["pattern"]:  # from a member that lags behind a deploy
            detail = f'handler "{policy["name"]}" has the pattern "{policy["pattern"]}"'
            return Rejection("definition_conflict", detail)
        if partitions == policy["partitions"] and is_due(connection, row, partitions):
            if obstacle := find_obstacle(connection, row):
                return obstacle
            if merges:
                _merge(apply, row, policy)
            else:
                _inherit(apply, row, policy["partitions"])
            deploys.end_former_jobs(apply, policy["name"])
            registrations.record_change(connection)
    floor = handler_groups.define(apply, group, pattern, partitions, *arguments)
    if isinstance(floor, Rejection):
        return floor
    if row is None and handler_of(group) and NODE_SEPARATOR in group:
        inheritance.record_start(apply, group, floor)
    return floor


def is_due(connection: apsw.Connection, group: Group, partitions: int) -> bool:
    """Return whether a member with so many partitions must finish a transition before it joins."""
    return (
        group.partitions != partitions
        or bool(inheritance.sources(connection, group, pending_only=True))
        or deploys.former_jobs(connection, handler_of(group.name) or "") is not None
        or _changes_functions(connection, group)
    )


def find_obstacle(connection: apsw.Connection, group: Group) -> Rejection | None:
    """Return what a group's transition is waiting for, or None."""
    for each in (group, *inheritance.sources(connection, group, pending_only=True)):
        query = "SELECT min(member) FROM group_members WHERE group_id = ?"
        if member := connection.execute(query, (each.id,)).get:
            return Rejection("deploy_waiting", f"waiting for {member} to leave the group")
    route = deploys.former_jobs(connection, handler_of(group.name) or "")
    if route is not None and _has_jobs(connection, route):
        detail = f'waiting for its earlier jobs "{route.job}" in the queue "{route.queue}"'
        return Rejection("deploy_waiting", detail)
    return None


def _merges_patterns(group: Group, policy: Mapping[str, Any]) -> bool:
    """Return whether a handler is a group of hooks, or has been one so far."""
    return hook_groups.is_group(policy) or len(split_patterns(group.pattern)) > 1


def _changes_functions(connection: apsw.Connection, group: Group) -> bool:
    policy = _declared_policy(connection, group)
    return bool(policy and policy["pattern"] != group.pattern and _merges_patterns(group, policy))


def _inherit(apply: Apply, group: Group, partitions: int) -> None:
    """Rebuild a group's position, so that it skips what it or any source has completed."""
    connection = apply.connection
    positions = []
    for each in (group, *_counted_sources(connection, group)):
        positions += former_patterns.positions_for(apply, each, group.pattern)
    inheritance.rebuild(apply, group, partitions, positions)


def _merge(apply: Apply, group: Group, policy: Mapping[str, Any]) -> None:
    """Rebuild a `HookGroup`'s position, so that each pattern continues where it had stopped."""
    connection = apply.connection
    sources = _counted_sources(connection, group)
    # A group that has never issued a fencing token has read nothing, so its own position does not
    # count.
    if group.token or not sources:
        sources.append(group)
    patterns = set(split_patterns(policy["pattern"]))
    added = patterns - {pattern for each in sources for pattern in split_patterns(each.pattern)}
    _hand_back(apply, group)
    handler = registrations.find(connection, policy["name"])
    assert handler is not None, "it has a policy"
    position = former_patterns.merge(
        apply,
        group,
        sources,
        patterns=patterns,
        # The old members may have passed over new events before they noticed the deploy.
        floor_max=handler.revision if added else apply.revision,
        omitted=_patterns_of_others(connection, group, sources) - patterns,
    )
    inheritance.rebuild(apply, group, policy["partitions"], [position])


def _hand_back(apply: Apply, group: Group) -> None:
    """Give a group's position to the hooks that have left it."""
    for heir in _heirs(apply.connection, group):
        if group in inheritance.sources(apply.connection, heir, pending_only=True):
            _inherit(apply, heir, heir.partitions)


def _patterns_of_others(
    connection: apsw.Connection, group: Group, sources: list[Group]
) -> set[str]:
    """Return the patterns of the other handlers that continue a group or its sources."""
    heirs = [heir for each in (group, *sources) for heir in _heirs(connection, each)]
    others = [each for each in heirs if handler_of(each.name) != handler_of(group.name)]
    return {pattern for each in others for pattern in split_patterns(each.pattern)}


def _heirs(connection: apsw.Connection, group: Group) -> list[Group]:
    names = heirs_of(connection, group.name)
    return list(filter(None, (load_group(connection, name) for name in names)))


def _counted_sources(connection: apsw.Connection, heir: Group) -> list[Group]:
    """Return the groups whose positions `heir` has yet to take over, without `_latecomers`."""
    ignored = _latecomers(connection, heir)
    pending = inheritance.sources(connection, heir, pending_only=True)
    return [each for each in pending if each not in ignored]


def _latecomers(connection: apsw.Connection, heir: Group) -> list[Group]:
    """Return the groups of new nodes whose positions would hide the backlog of the others.

    A node that has given up the handler has no backlog, however far behind its group is.
    """
    rows = connection.execute(
        "SELECT node FROM hook_nodes"
        " WHERE name = ?1 OR name IN (SELECT old FROM hook_renames WHERE new = ?1)",
        (handler_of(heir.name),),
    )
    nodes = {node for (node,) in rows}
    sources = inheritance.sources(connection, heir, pending_only=True)
    used = [each for each in sources if each.name.partition(NODE_SEPARATOR)[2] in nodes]
    return inheritance.latecomers(connection, used)


def _has_jobs(connection: apsw.Connection, route: deploys.JobRoute) -> bool:
    query = (
        "SELECT 1 FROM jobs WHERE group_id = (SELECT id FROM consumer_groups WHERE name = ?)"
        f" AND state <= {RUNNING} AND name = ? LIMIT 1"
    )
    return bool(connection.execute(query, (QUEUE_PREFIX + route.queue, route.job)).get)


def _declared_policy(connection: apsw.Connection, group: Group) -> Mapping[str, Any] | None:
    """Return the policy that a group must follow, or None if no deployed handler uses it."""
    handler = registrations.find(connection, handler_of(group.name) or "")
    if (
        handler is None
        or handler.is_webhook
        or not handler_groups.matches_scope(group.name, handler.scope)
        or group_settings.load(connection, group.id).is_competing
    ):
        return None
    node = group.name.partition(NODE_SEPARATOR)[2]
    query = "SELECT policy FROM hook_nodes WHERE node = ? AND name = ?"
    own = connection.execute(query, (node, handler.name)).get
    policy: Mapping[str, Any] = msgpack.unpackb(own or handler.policy)
    return policy
