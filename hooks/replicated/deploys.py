"""Keep a handler's backlog when a deploy gives it other groups, another name or another queue.

This is the first half of a *transition*: it records what the new policy must take over. The old
code may still be running, so the second half waits for the first new member (`transitions`).

A *policy* is a handler's registered settings. A handler's position in the log belongs to its
consumer group, which is named after it, with one for each node if its scope is "node". So a new
name or scope means new groups. Each new group, the *heir*, is linked to the old ones, its
*sources*. A link is *pending* until the heir has taken over the position. A rollback is a rename in
the opposite direction.

`registering` calls this module when the deployed handlers change:

- `begin_transition` links the groups, and records jobs that must finish before new events run.
- `rename` also stops the old handler, and passes on its timers and whether it is enabled.
- `review_renames` and `release_hooks` undo a rename when the old code is deployed again.

"Group" has a second meaning where it is a `Policy`: a `HookGroup`, which is one handler with
several functions. It can replace several hooks, and can be split into hooks again.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import NODE_SEPARATOR, former_names, group_name, handler_of
from hooks.configuration.terms import ExecutionMode, Scope
from hooks.replicated import handler_groups, policies, worker_hooks
from pubsub import groups
from pubsub.apply import Apply
from pubsub.consumer_groups import group_control
from pubsub.group_state import former_patterns, group_settings, inheritance, timer_table
from pubsub.group_state.group_tables import Group, load_group, load_partitions, store_partitions
from tremula.events.topics import patterns_overlap

SINCE: Final = 13  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS hook_renames(
    old TEXT NOT NULL,               -- a handler that does not run, because ...
    new TEXT NOT NULL,               -- ... this one has its position
    PRIMARY KEY(old, new)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS hook_former_jobs(
    name TEXT PRIMARY KEY,           -- a handler that finishes these jobs before it reads events
    queue TEXT NOT NULL,
    job TEXT NOT NULL,
    order_by TEXT NOT NULL,
    priority TEXT NOT NULL
) STRICT, WITHOUT ROWID;
"""

Policy = Mapping[str, Any]


class JobRoute(NamedTuple):
    """How a handler's events become jobs. Only jobs of the same route stay in order."""

    queue: str
    job: str
    order_by: str
    priority: str


def renamed_to(connection: apsw.Connection, name: str) -> str | None:
    """Return the handler that has taken over this one's position, if any."""
    query = "SELECT min(new) FROM hook_renames WHERE old = ?"
    found: str | None = connection.execute(query, (name,)).get
    return found


def successors(connection: apsw.Connection, policy: Policy) -> list[str]:
    """Return the handlers that a rollback to a policy replaces. A group may have been split."""
    query = "SELECT new FROM hook_renames WHERE old = ? ORDER BY new"
    names = [name for (name,) in connection.execute(query, (policy["name"],))]
    return names if hook_groups.is_group(policy) else names[:1]


def predecessors(connection: apsw.Connection, policy: Policy, owner: str | None) -> list[str]:
    """Return the handlers that a deploy replaces. `owner` is None on the nodes."""
    unlisted = [
        hook["name"]
        for hook in _hooks_like_functions(connection, policy)
        if _replaces(policy, hook) and worker_hooks.owner_of(connection, hook["name"]) == owner
    ]
    return [*dict.fromkeys([*former_names(policy.get("renamed_from")), *unlisted])]


def warn_of_duplicates(apply: Apply, policy: Policy) -> None:
    """Report a hook and a function of a group that look the same, but share no position."""
    connection, name = apply.connection, policy["name"]
    pairs = [(hook["name"], name) for hook in _hooks_like_functions(connection, policy)]
    rows = connection.execute(
        "SELECT name FROM hooks WHERE instr(policy, ?1) AND name != ?2"
        " AND NOT EXISTS (SELECT 1 FROM hook_renames WHERE old IN (name, ?2))",
        (msgpack.packb([policy["pattern"], name]), name),  # an item of its functions
    )
    for hook, group in (*pairs, *((name, group) for (group,) in rows)):
        apply.warn(
            "a hook and a function of a group have the same name and pattern, but separate"
            " positions: if one replaces the other, set its renamed_from",
            handler=hook,
            group=group,
        )


def former_jobs(connection: apsw.Connection, name: str) -> JobRoute | None:
    """Return the route of an earlier policy whose jobs the handler must still finish."""
    query = "SELECT queue, job, order_by, priority FROM hook_former_jobs WHERE name = ?"
    row = connection.execute(query, (name,)).get
    return None if row is None else JobRoute(*row)


def end_former_jobs(apply: Apply, name: str) -> None:
    """Record that a handler no longer waits for the jobs of an earlier policy."""
    apply.connection.execute("DELETE FROM hook_former_jobs WHERE name = ?", (name,))


def begin_transition(apply: Apply, old: Policy, new: Policy) -> None:
    """Let the policy `new` continue where `old` stops."""
    _pass_jobs(apply, old, new)
    if _changes_groups(old, new) or old["name"] != new["name"]:
        _pass_groups(apply, old, new)


def warn_without_transition(apply: Apply, old: Policy, new: Policy) -> None:
    """Report a deploy that needs a transition, in an entry that is too old for one."""
    if _changes_groups(old, new) or _route_of(old) not in (None, _route_of(new)):
        apply.warn(
            "a deploy may leave waiting events or jobs behind: restore the handler's settings, and"
            " change them after the upgrade of the cluster is finished",
            handler=new["name"],
        )


def rename(apply: Apply, old: str, new: str) -> bool:
    """Stop the handler `old` and give its position to `new`. Return False for a repetition."""
    execute = apply.connection.execute
    if execute("SELECT 1 FROM hook_renames WHERE old = ? AND new = ?", (old, new)).get:
        return False
    execute("DELETE FROM hook_renames WHERE old = ?", (new,))
    siblings = _siblings(apply, _policy_of(apply, old), _policy_of(apply, new))
    for name in _replaced_by(apply.connection, old):
        if name not in siblings:
            query = "UPDATE OR REPLACE hook_renames SET new = ? WHERE old = ? AND new = ?"
            execute(query, (new, name, old))
    execute("INSERT INTO hook_renames VALUES(?, ?)", (old, new))
    execute(
        "UPDATE hooks SET (enabled, disabled_reason) ="
        " (SELECT enabled, disabled_reason FROM hooks WHERE name = ?) WHERE name = ?",
        (old, new),
    )
    _pass_timers(apply, _policy_of(apply, old), _policy_of(apply, new))
    begin_transition(apply, _policy_of(apply, old), _policy_of(apply, new))
    return True


def review_renames(apply: Apply) -> None:
    """Let a former name run again if a node declares it, and its successor has given it up."""
    connection = apply.connection
    rows: list[Any] = connection.execute(
        "SELECT old, new FROM hook_renames"
        " WHERE EXISTS (SELECT 1 FROM hook_nodes WHERE name = old AND policy NOT NULL)"
        " ORDER BY old, new"
    ).fetchall()
    for old, new in rows:
        policy = _policy_of(apply, old)
        if _is_withdrawn(connection, new):  # a rollback
            parts = successors(connection, policy) if hook_groups.is_group(policy) else []
            if all(_is_withdrawn(connection, each) for each in parts):
                rename(apply, new, old)
        elif not _replaces(_policy_of(apply, new), policy):
            # They are two handlers now.
            connection.execute("DELETE FROM hook_renames WHERE old = ? AND new = ?", (old, new))
            for group in _groups_of(connection, policy):
                inheritance.detach(apply, group)
                group_control.protect(apply, group.name, True)


def release_hooks(apply: Apply, old: Policy, new: Policy) -> None:
    """Let hooks run again if a group is rolled back to before it had their functions."""
    connection, group = apply.connection, old["name"]
    if not hook_groups.is_group(old):
        return
    deployed = [name for _, name in old[hook_groups.FUNCTIONS] if _is_deployed(connection, name)]
    for name in (*former_names(old.get("renamed_from")), *deployed):
        is_replaced = name in _replaced_by(connection, group)
        if not is_replaced and group not in _replaced_by(connection, name):
            continue
        hook = _policy_of(apply, name)
        is_listed = name in former_names(new.get("renamed_from"))
        if is_listed or patterns_overlap(hook["pattern"], new["pattern"]):
            continue
        if is_replaced:  # otherwise its worker was first, and has taken the position back
            _pass_groups(apply, old, hook)
            _pass_timers(apply, old, hook)
        query = "DELETE FROM hook_renames WHERE (old, new) IN (VALUES (?1, ?2), (?2, ?1))"
        connection.execute(query, (name, group))
        for each in _groups_of(connection, old):
            group_control.protect(apply, each.name, True)


def forget(apply: Apply, name: str) -> None:
    """Delete what is recorded about a handler."""
    apply.connection.execute("DELETE FROM hook_renames WHERE ? IN (old, new)", (name,))
    end_former_jobs(apply, name)


def _hooks_like_functions(connection: apsw.Connection, group: Policy) -> Iterator[Policy]:
    """Yield the independent hooks that have the name and the pattern of a group's function."""
    for pattern, name in group.get(hook_groups.FUNCTIONS, ()):
        packed = connection.execute("SELECT policy FROM hooks WHERE name = ?", (name,)).get
        if packed is None or name == group["name"] or renamed_to(connection, name):
            continue
        hook = msgpack.unpackb(packed)
        if hook["pattern"] == pattern and not _replaces(hook, group):
            yield hook


def _replaces(new: Policy, old: Policy) -> bool:
    """Return whether `new` lists `old`, or is a group of which `old` has become a function."""
    listed = former_names(new.get("renamed_from"))
    is_function = (old["pattern"], old["name"]) in map(tuple, new.get(hook_groups.FUNCTIONS, ()))
    is_unrelated = not listed and policies.has_other_source(new, old)
    return old["name"] in listed or (is_function and not is_unrelated)


def _is_deployed(connection: apsw.Connection, name: str) -> bool:
    on_nodes = connection.execute("SELECT 1 FROM hook_nodes WHERE name = ?", (name,)).get
    return bool(on_nodes or worker_hooks.owner_of(connection, name))


def _replaced_by(connection: apsw.Connection, name: str) -> list[str]:
    rows = connection.execute("SELECT old FROM hook_renames WHERE new = ? ORDER BY old", (name,))
    return [old for (old,) in rows]


def _siblings(apply: Apply, group: Policy, heir: Policy) -> list[str]:
    """Return the hooks that the `HookGroup` has replaced, and that `heir` must not continue.

    Suppose that a group has replaced the hooks A and B, and is rolled back. A and B each take back
    their own position, so A must not become the successor of B.
    """
    if not hook_groups.is_group(group) or group["name"] == heir["name"]:
        return []
    others = [
        name for name in _replaced_by(apply.connection, group["name"]) if name != heir["name"]
    ]
    if group["name"] in former_names(heir.get("renamed_from")):  # a rename or a split
        return _without_overlap(apply, others, heir)
    return others


def _without_overlap(apply: Apply, names: list[str], policy: Policy) -> list[str]:
    """Return the handlers that share no topic with a policy."""
    own = policy["pattern"]
    return [name for name in names if not patterns_overlap(_policy_of(apply, name)["pattern"], own)]


def _changes_groups(old: Policy, new: Policy) -> bool:
    return bool((old["scope"] == Scope.NODE) != (new["scope"] == Scope.NODE))


def _is_withdrawn(connection: apsw.Connection, name: str) -> bool:
    """Return whether a handler is removed, or only listed by nodes that have not loaded it."""
    query = (
        "SELECT removed OR (SELECT min(policy IS NULL) FROM hook_nodes WHERE name = ?1)"
        " FROM hooks WHERE name = ?1"
    )
    return bool(connection.execute(query, (name,)).get)


def _pass_timers(apply: Apply, old: Policy, new: Policy) -> None:
    """A handler that leaves a group of hooks takes only the timers of its own topics."""
    is_renamed = old["name"] in former_names(new.get("renamed_from"))
    is_whole = not hook_groups.is_group(old) or (is_renamed and hook_groups.is_group(new))
    pattern = ">" if is_whole else new["pattern"]
    connection, heir = apply.connection, group_name(new["name"])
    timer_table.transfer(connection, group_name(old["name"]), heir, pattern)
    if hook_groups.is_group(old):  # in a split, the first part may have taken them all
        for name in _without_overlap(apply, successors(connection, old), new):
            timer_table.transfer(connection, group_name(name), heir, new["pattern"])


def _pass_jobs(apply: Apply, old: Policy, new: Policy) -> None:
    """Make `new` wait for the jobs of `old`, if its own jobs or events could overtake them."""
    # A policy that still waits for the jobs of an earlier one has submitted none itself.
    route = former_jobs(apply.connection, old["name"]) or _route_of(old)
    end_former_jobs(apply, old["name"])
    if route is not None and route != _route_of(new):
        query = "REPLACE INTO hook_former_jobs VALUES(?, ?, ?, ?, ?)"
        apply.connection.execute(query, (new["name"], *route))


def _route_of(policy: Policy) -> JobRoute | None:
    if policy.get("execution_mode") != ExecutionMode.JOB:
        return None
    return JobRoute(
        queue=str(policy.get("queue")),
        job=policy["name"],
        order_by=str(policy.get("order_by")),
        priority=str(policy.get("job_priority")),
    )


def _pass_groups(apply: Apply, old: Policy, new: Policy) -> None:
    """Link the consumer groups of `new` to those of `old`, which retention then ignores."""
    connection = apply.connection
    former = _groups_of(connection, old)
    links: list[tuple[Group, Group, bool]] = []  # (heir, source, is_pending)
    for name in _group_names(connection, new):
        sources = [group for group in former if _may_continue(name, group.name)]
        heir = _prepare_heir(apply, name, new, sources) if sources else None
        if heir is not None:
            links += [(heir, *link) for each in sources for link in _links(connection, heir, each)]
    siblings = _siblings(apply, old, new)
    links = [link for link in links if handler_of(link[1].name) not in siblings]
    for group in former:
        pending = inheritance.sources(connection, group, pending_only=True)
        for each in inheritance.sources(connection, group, pending_only=False):
            if handler_of(each.name) in siblings:
                links.append((group, each, each in pending))
        connection.execute("DELETE FROM group_sources WHERE group_id = ?", (group.id,))
        group_control.protect(apply, group.name, False)
    for heir, source, is_pending in links:
        inheritance.add_source(apply, heir, source, is_pending=is_pending)


def _links(connection: apsw.Connection, heir: Group, source: Group) -> list[tuple[Group, bool]]:
    """Return `source` and the groups that it continues, each with whether it may be ahead."""
    pending = {each.id for each in inheritance.sources(connection, source, pending_only=True)}
    earlier = [
        (each, each.id in pending)
        for each in inheritance.sources(connection, source, pending_only=False)
        if each.id != heir.id and _may_continue(heir.name, each.name)
    ]
    # A source that still waits for the heir's position has not run since, unless its fencing token
    # is newer: overlapping deploys can make a running group wait for that position a second time.
    may_be_ahead = heir.id not in pending or source.token > heir.token
    return [(source, may_be_ahead), *earlier]


def _prepare_heir(apply: Apply, name: str, policy: Policy, sources: list[Group]) -> Group | None:
    """Return a group that keeps the events of `sources` from retention, and is paused or held like
    them. Return None if the cluster has too many groups."""
    connection = apply.connection
    heir = load_group(connection, name)
    if heir is None:
        definition = (policy["pattern"], policy["partitions"], "latest", 0)
        groups.define(apply, name, *definition, may_join_patterns=True)
        heir = load_group(connection, name)
        if heir is None:
            return None
        floor = min(each.floor for one in sources for each in load_partitions(connection, one.id))
        for source in sources:  # it may have lost this pattern earlier
            positions = former_patterns.positions_for(apply, source, heir.pattern)
            floor = min(floor, *inheritance.union(positions).floors)
        partitions = [each._replace(floor=floor) for each in load_partitions(connection, heir.id)]
        store_partitions(connection, heir.id, partitions)
    group_control.protect(apply, name, True)
    if all(group_settings.is_paused(connection, each.id) for each in sources):
        group_control.pause(apply, name)
    else:
        group_control.resume(apply, name)
    if handler_groups.is_disabled(connection, policy["name"]):
        group_control.hold(apply, name)
    else:
        group_control.release(apply, name)
    return heir


def _group_names(connection: apsw.Connection, new: Policy) -> list[str]:
    """Return the groups that `new` will use once it has replaced all earlier versions and names."""
    if new["scope"] != Scope.NODE:
        return [group_name(new["name"])]
    rows = connection.execute(
        "SELECT DISTINCT node FROM hook_nodes"
        " WHERE name = ?1 OR name IN (SELECT old FROM hook_renames WHERE new = ?1) ORDER BY node",
        (new["name"],),
    )
    return [group_name(new["name"], node) for (node,) in rows]


def _may_continue(group: str, source: str) -> bool:
    """Return False for the groups of two nodes, each of which must handle all events."""
    nodes = {name.partition(NODE_SEPARATOR)[2] for name in (group, source)}
    return len(nodes - {""}) <= 1


def _groups_of(connection: apsw.Connection, policy: Policy) -> list[Group]:
    names = handler_groups.of_handler(connection, policy["name"])
    used = [name for name in names if handler_groups.matches_scope(name, policy["scope"])]
    return list(filter(None, (load_group(connection, name) for name in used)))


def _policy_of(apply: Apply, name: str) -> Policy:
    packed = apply.connection.execute("SELECT policy FROM hooks WHERE name = ?", (name,)).get
    policy: Policy = msgpack.unpackb(packed)
    return policy
