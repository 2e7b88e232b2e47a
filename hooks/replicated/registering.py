"""Register handlers, and decide which of their policies is active.

    hook.register [node, [[policy, enabled, problem], ...]]   one node's complete list

A *policy* is a handler's definition without its code: its pattern, filter, scope, retries and so
on. A newly declared policy becomes active unless the active one has a higher version. A policy that
no node declares any more gives way to one that is declared, which is how a rollback takes effect.

`register` replaces the node's rows in `hook_nodes`, and then decides for each handler which policy
is active in `hooks`. The *verdict* is REGISTERED if this node's policy has become active, SAME if
it already was, and KEPT if another one stays active. Finally it marks removed handlers, and updates
which consumer groups retention waits for.

A handler that no node reports any more is *removed*. Retention no longer waits for its groups, but
their positions and dead letters remain until the handler returns or is forgotten
(`switches.forget`).

Operations are deterministic and never raise on bad input.

Webhooks that were created through the API are registered in the same table, but no node defines
them. Most run *on demand*, only while they have events. All other handlers are *resident*.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw
import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import former_names, group_name
from hooks.limits import HOOKS_MAX
from hooks.replicated import (
    deploys,
    handler_groups,
    key_passes,
    owners,
    policies,
    settings,
    worker_hooks,
)
from hooks.replicated.registration_report import ReportedHandler, parse
from hooks.replicated.registrations import (
    FORGOTTEN_SINCE,
    KEPT,
    ON_DEMAND,
    REGISTERED,
    RESIDENT_SQL,
    SAME,
    WEBHOOK_NAMES_SINCE,
    WEBHOOK_POLICY_SINCE,
    WEBHOOK_TYPE,
    WEBHOOKS_SINCE,
    StoredHandler,
    find,
    load,
    record_change,
    resident_names,
)
from pubsub import group_reads
from pubsub.apply import Apply
from pubsub.consumer_groups import sleeping
from pubsub.group_state.group_tables import load_group
from pubsub.released_wording import for_entry
from tremula.events.event import HOOK_LOAD_FAILED, HOOK_REGISTERED, HOOK_REMOVED
from tremula.events.topics import validate_name
from tremula.values.rejection import Rejection

_NO_NODE: Final = ""  # for a change that no node's report has caused


def register(apply: Apply, node: Any, handlers: Any) -> list[list[Any]] | Rejection:
    """Replace a node's previous registration with its complete new list.

    An item is `[policy, enabled, problem or nil]`. `enabled` is the initial state of a new handler,
    and `problem` is why the handler does not run on this node. For an item that the node could not
    even read, its name replaces the policy.

    Returns `[[name, active version, "registered" | "same" | "kept", reason | nil], ...]`.
    """
    problem = validate_name(node, "node")
    if problem:
        return Rejection("malformed", problem)
    reported = parse(handlers)
    if isinstance(reported, Rejection):
        return reported
    connection = apply.connection
    reported = [item for item in reported if not _is_deleted(apply, item)]
    reported = worker_hooks.pass_to_node(apply, reported)
    before: list[Any] = connection.execute(
        "SELECT name, policy, problem FROM hook_nodes WHERE node = ? ORDER BY name", (node,)
    ).fetchall()
    problems_before: dict[str, str | None] = {name: known for name, _, known in before}
    own_groups = handler_groups.by_handler(connection)
    on_demand = [item.name for item in reported if _is_on_demand(connection, item.name)]
    own_groups |= {name: handler_groups.of_handler(connection, name) for name in on_demand}
    names = (*problems_before, *(item.name for item in reported))
    used_before = handler_groups.usage_by_handler(connection, own_groups, names, node)
    connection.execute("INSERT OR IGNORE INTO hook_members VALUES(?)", (node,))
    connection.execute("DELETE FROM hook_nodes WHERE node = ?", (node,))
    connection.executemany(
        "INSERT INTO hook_nodes VALUES(?, ?, ?, ?)",
        [(node, item.name, item.packed, item.problem) for item in reported],
    )
    first_revision = apply.revision
    running_before = {name: packed for name, packed, known in before if known is None}
    results: list[list[Any]] = []
    for item in reported:
        accepted = item._replace(policy=None) if _is_overruled(apply, item) else item
        is_new = item.problem is None and item.packed != running_before.get(item.name)
        its_groups = own_groups.get(item.name, [])
        results.append(_register_reported(apply, node, accepted, its_groups, is_new=is_new))
        if item.problem is not None and item.problem != problems_before.get(item.name):
            data = (item.name, node, item.problem)
            apply.emit(HOOK_LOAD_FAILED, None, data, apply.meta)
    for name in on_demand:  # a handler from a file may have replaced it, and those never sleep
        group = load_group(connection, group_name(name))
        if group is not None and not _is_on_demand(connection, name):
            sleeping.withdraw(apply, group)
    if int(connection.execute(f"SELECT count(*) FROM {RESIDENT_SQL}").get) > HOOKS_MAX:
        return Rejection("limit_exceeded", f"a cluster has at most {HOOKS_MAX} handlers")
    _remove_unreported(apply, node, problems_before)
    _review(apply, node, sorted(problems_before.keys() - {item.name for item in reported}))
    handler_groups.settle(apply, used_before)
    after = sorted((item.name, item.packed, item.problem) for item in reported)
    if apply.revision != first_revision or after != before:
        record_change(connection)
    return results


def remove_node(apply: Apply, node: str) -> None:
    """Delete the registrations and node-scoped groups of a node that left the cluster."""
    if apply.version < FORGOTTEN_SINCE:
        return
    connection = apply.connection
    rows = connection.execute("SELECT name FROM hook_nodes WHERE node = ? ORDER BY name", (node,))
    names = [str(name) for (name,) in rows]
    own_groups = handler_groups.by_handler(connection)
    used_before = handler_groups.usage_by_handler(connection, own_groups, names, node)
    connection.execute("DELETE FROM hook_nodes WHERE node = ?", (node,))
    connection.execute("DELETE FROM hook_members WHERE node = ?", (node,))
    _remove_unreported(apply, node, names)
    _review(apply, node, names)
    handler_groups.settle(apply, used_before)
    handler_groups.remove_of_node(apply, node)
    settings.forget_node(connection, node)
    record_change(connection)


def migrate(apply: Apply, old_version: int) -> None:
    """Carry out the deploys that older entries could not, in the first entry that can."""
    # A node that joins a new cluster migrates its empty state, which must stay like the founders'.
    has_members = apply.connection.execute("SELECT 1 FROM hook_members LIMIT 1").get
    if has_members and old_version < hook_groups.SINCE <= apply.version:
        record_change(apply.connection)  # the nodes can now register their groups
    if old_version < deploys.SINCE <= apply.version:
        names = resident_names(apply.connection)
        _review(apply, _NO_NODE, names)
        for name, registration in load(apply.connection, names).items():
            if not registration.removed:
                _take_over(apply, name, registration.policy.get("renamed_from"))
            key_passes.follow_policy(apply, handler_groups.of_handler(apply.connection, name))


def register_handler(
    apply: Apply,
    node: str,
    item: ReportedHandler,
    own_groups: list[str],
    *,
    is_rollback: bool = False,
    owner: str | None = None,
) -> list[Any]:
    """Deploy one handler, and return its row of the result.

    `is_rollback` says that the code which has superseded it, under any name, is gone.
    `owner` is the principal of its workers.
    """
    name, version, verdict, reason = _register_policy(apply, node, item, own_groups, is_rollback)
    result = [name, version, verdict, reason]
    if apply.version < deploys.SINCE:
        return result
    if item.policy and not item.problem and verdict != KEPT:
        if is_rollback:
            _take_over(apply, name, deploys.successors(apply.connection, item.policy))
        _take_over(apply, name, deploys.predecessors(apply.connection, item.policy, owner))
        if verdict == REGISTERED and item.policy["type"] != WEBHOOK_TYPE:
            deploys.warn_of_duplicates(apply, item.policy)
    return result


def _register_reported(
    apply: Apply, node: str, item: ReportedHandler, own_groups: list[str], *, is_new: bool
) -> list[Any]:
    """Register one item of a node's list, and return its row of the result.

    `is_new` says that the node did not run this policy before. Only a new policy can displace one
    that another node declares, so the restart of a node with old code does not undo a deploy.
    """
    if apply.version < deploys.SINCE:
        return register_handler(apply, node, item, own_groups)
    is_elected = _fall_back(apply, node, item.name) == node
    row = find(apply.connection, item.name)
    if is_new or row is None or row.removed or item.packed is None or item.policy is None:
        _, version, verdict, reason = register_handler(apply, node, item, own_groups)
        return [item.name, version, REGISTERED if is_elected else verdict, reason]
    if policies.agrees(item.packed, row.policy):
        return [item.name, row.version, REGISTERED if is_elected else SAME, None]
    return [item.name, row.version, KEPT, f"another definition of version {row.version} is active"]


def _review(apply: Apply, node: str, names: Iterable[str]) -> None:
    """Undo the deploys that no node declares any more."""
    if apply.version < deploys.SINCE:
        return
    for name in names:
        _fall_back(apply, node, name)
    deploys.review_renames(apply)


def _fall_back(apply: Apply, node: str, name: str) -> str | None:
    """Replace an active policy that no node declares. Return the node of its successor, if any."""
    row = find(apply.connection, name)
    if row is None or row.is_webhook or owners.find(apply.connection, name) is not None:
        return None
    rows = apply.connection.execute(
        "SELECT node, policy, problem FROM hook_nodes WHERE name = ? AND policy NOT NULL"
        " ORDER BY node",
        (name,),
    )
    successor = policies.fallback([policies.Declaration(*each) for each in rows], row.policy, node)
    if successor is None:
        return None
    _activate(apply, successor.node, row, successor.packed)
    record_change(apply.connection)
    return successor.node


def _take_over(apply: Apply, name: str, renamed_from: object) -> None:
    """Give a handler the positions that it had under other names, if there are any."""
    for former_name in reversed(former_names(renamed_from)):  # it is enabled if the first one was
        former = find(apply.connection, former_name)
        if former is None or former.name == name or former.is_webhook:
            continue
        if deploys.rename(apply, former.name, name):
            record_change(apply.connection)


def _activate(apply: Apply, node: str, row: StoredHandler, packed: bytes) -> None:
    """Replace a handler's active policy."""
    policy = msgpack.unpackb(packed)
    change = "back" if row.removed else "changed"
    revision = _emit_registered(apply, row.name, policy["version"], node, change)
    apply.connection.execute(
        "UPDATE hooks SET version = ?, policy = ?, scope = ?, removed = 0, revision = ?"
        " WHERE name = ?",
        (policy["version"], packed, policy["scope"], revision, row.name),
    )
    deploys.release_hooks(apply, msgpack.unpackb(row.policy), policy)
    if not row.is_webhook:
        _begin_transition(apply, row, policy)
    key_passes.follow_policy(apply, handler_groups.of_handler(apply.connection, row.name))


def _begin_transition(apply: Apply, row: StoredHandler, policy: dict[str, Any]) -> None:
    if apply.version < deploys.SINCE:
        deploys.warn_without_transition(apply, msgpack.unpackb(row.policy), policy)
        return
    if deploys.renamed_to(apply.connection, row.name) is None:
        deploys.begin_transition(apply, msgpack.unpackb(row.policy), policy)


def _register_policy(
    apply: Apply, node: str, item: ReportedHandler, own_groups: list[str], is_rollback: bool
) -> list[Any]:
    """Make a policy active if it may be, and return `[name, version, verdict, reason]`."""
    connection = apply.connection
    row = find(connection, item.name)
    if item.policy is None:
        if row is not None and row.removed:
            _restore(apply, node, row)
        return [item.name, 0 if row is None else row.version, KEPT, item.problem]
    assert item.packed is not None
    version, scope = item.policy["version"], item.policy["scope"]
    if row is None:
        revision = _emit_registered(apply, item.name, version, node, "registered")
        connection.execute(
            "INSERT INTO hooks VALUES(?, ?, ?, ?, ?, NULL, 0, ?)",
            (item.name, version, item.packed, scope, int(item.enabled), revision),
        )
        if not item.enabled:
            handler_groups.hold(apply, own_groups)
        key_passes.follow_policy(apply, own_groups)
        return [item.name, version, REGISTERED, None]
    reason = None
    if not policies.agrees(item.packed, row.policy):
        reason = None if is_rollback else _replacement_problem(apply, row, item.policy, own_groups)
        if reason is None:
            _activate(apply, node, row, item.packed)
            return [item.name, version, REGISTERED, None]
    if row.removed:
        _restore(apply, node, row)
        if reason is None:
            return [item.name, row.version, REGISTERED, None]
    return [
        item.name,
        row.version,
        SAME if reason is None else KEPT,
        reason and for_entry(apply.version, reason),
    ]


def _replacement_problem(
    apply: Apply, row: StoredHandler, policy: dict[str, Any], own_groups: list[str]
) -> str | None:
    """Return why `policy` cannot replace the active one, or None if it can."""
    if policy["version"] < row.version:
        return f"version {row.version} is active; this node has version {policy['version']}"
    if apply.version < deploys.SINCE or row.is_webhook:
        return _partitions_problem(apply, policy, own_groups)
    active = msgpack.unpackb(row.policy)
    is_other = policies.is_other_module(policy, active)
    if apply.version < worker_hooks.MODULES_SINCE:
        is_other = policies.has_other_source(policy, active)
    is_rival = policy["version"] == row.version and is_other
    if is_rival or policies.is_namesake(policy, active):
        return policies.name_taken(active)
    return None


def _partitions_problem(apply: Apply, policy: dict[str, Any], own_groups: list[str]) -> str | None:
    """Refuse another number of partitions, for a handler that has no transitions."""
    for group in own_groups:
        if handler_groups.matches_scope(group, policy["scope"]):
            described = group_reads.describe(apply.connection, group)
            count = len(described["partitions"]) if described else policy["partitions"]
            if count != policy["partitions"]:
                return f'partitions: group "{group}" has {count}, which cannot be changed'
    return None


def _restore(apply: Apply, node: str, row: StoredHandler) -> None:
    """Restore a removed handler that a node has reported again."""
    _emit_registered(apply, row.name, row.version, node, "back")
    apply.connection.execute("UPDATE hooks SET removed = 0 WHERE name = ?", (row.name,))


def _remove_unreported(apply: Apply, node: str, names: Iterable[str]) -> None:
    """Mark the handlers in `names` as removed if no node has them any more."""
    for name in names:
        row = find(apply.connection, name)
        if row is None or row.removed or _is_stored_webhook(apply.connection, name):
            continue
        if apply.connection.execute("SELECT 1 FROM hook_nodes WHERE name = ?", (name,)).get:
            continue
        apply.connection.execute("UPDATE hooks SET removed = 1 WHERE name = ?", (name,))
        apply.emit(HOOK_REMOVED, None, (name, node), apply.meta)


def _is_stored_webhook(connection: apsw.Connection, name: str) -> bool:
    """Return whether the handler is a webhook created through the API, which no node defines."""
    return connection.execute("SELECT 1 FROM endpoints WHERE id = ?", (name,)).get is not None


def _is_on_demand(connection: apsw.Connection, name: str) -> bool:
    query = "SELECT scope FROM hooks WHERE name = ?"
    return bool(connection.execute(query, (name,)).get == ON_DEMAND)


def _is_overruled(apply: Apply, item: ReportedHandler) -> bool:
    """Return whether a node reports a webhook with a policy that differs from the cluster's.

    The policy may be that of a deleted webhook of the same name, and have a higher version.
    """
    if apply.version < WEBHOOK_NAMES_SINCE and _released_may_replace(apply, item):
        return False
    if item.policy is None or item.packed is None:
        return False
    row = find(apply.connection, item.name)
    if item.policy["type"] != WEBHOOK_TYPE:
        is_webhook = row is not None and row.is_webhook
        return is_webhook or owners.find(apply.connection, item.name) is not None
    return row is not None and not policies.agrees(item.packed, row.policy)


def _is_deleted(apply: Apply, item: ReportedHandler) -> bool:
    """Return whether a node reports a webhook whose deletion it has not applied yet."""
    if apply.version < WEBHOOKS_SINCE:
        return False
    is_webhook = item.policy is not None and item.policy["type"] == WEBHOOK_TYPE
    return is_webhook and not _is_stored_webhook(apply.connection, item.name)


def _emit_registered(apply: Apply, name: str, version: int, node: str, change: str) -> int:
    return apply.emit(HOOK_REGISTERED, None, (name, version, node, change), apply.meta)


def _released_may_replace(apply: Apply, item: ReportedHandler) -> bool:
    """Before entry version 11, a handler from a file could replace a webhook without an owner.

    Before 10, any report could replace any webhook.
    """
    if apply.version < WEBHOOK_POLICY_SINCE:
        return True
    is_from_file = item.policy is not None and item.policy["type"] != WEBHOOK_TYPE
    return is_from_file and owners.find(apply.connection, item.name) is None
