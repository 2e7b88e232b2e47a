"""The operations with which workers deploy handlers, and owners give them up.

A *worker* is a user's process that runs hooks. Its node proposes `hook.deploy` with each hook's
*policy*: its pattern, version and other replicated settings. The worker's principal then owns the
name, and other principals are refused until an operator *releases* it. If the policy loses against
the registered one, that one stays *active*. A worker that stops cleanly *withdraws*, so that older
code can take over without a grace period.
"""

from typing import Any

import apsw

from cluster.core.machine.access.owners import may_replace
from cluster.core.machine.apply_context import ApplyContext
from hooks.configuration.definition import group_name
from hooks.limits import HOOKS_MAX, OWNER_HOOKS_MAX, WORKER_HOOKS_MAX
from hooks.replicated import (
    blocked_events,
    deploys,
    handler_groups,
    policies,
    registering,
    registrations,
    worker_hooks,
)
from hooks.replicated.registration_report import ReportedHandler, parse
from hooks.replicated.worker_hooks import WorkerHook
from pubsub import group_reads
from pubsub.group_state.group_tables import load_group
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection


def deploy(
    apply: ApplyContext,
    node: Any,
    policy: Any,
    enabled: Any,
    key_prefixes: Any,
    is_reserved: Any,
    is_rollback: Any,
) -> bool | Rejection:
    """Apply `hook.deploy`, and return whether the policy is active. The actor becomes the owner.

    `key_prefixes` limits the hook to the keys that its owner may read. `is_reserved` says that a
    `handlers.manage` grant covers its name, and `is_rollback` lets it replace a newer version.
    """
    connection, owner = apply.connection, apply.actor
    reported = parse([[policy, enabled, None]])
    if isinstance(reported, Rejection):
        return reported
    if not (owner and isinstance(node, str) and _are_strings(key_prefixes)):
        return malformed("hook.deploy: expected an actor, a node and a list of key prefixes")
    (item,) = reported
    for name in affected_names(connection, policy, owner):
        if refusal := claim_refusal(connection, name, owner):
            return refusal
    before, revision = worker_hooks.find(connection, item.name), apply.revision
    # The version of another owner's code says nothing about this code.
    is_takeover = before is None or before.is_released or before.owner != owner
    if not is_takeover and (refusal := _namesake_refusal(connection, policy)):
        return refusal
    replaced = None if is_takeover else _active_policy(connection, item.name)
    is_rollback = is_takeover or (bool(is_rollback) and _may_roll_back(apply, policy))
    is_active = _register(apply, node, item, is_rollback=is_rollback)
    if is_active:
        _record_module(apply, policy, replaced)
    if is_active and replaced is not None and replaced["version"] != policy["version"]:
        blocked_events.note_deploy(apply, item.name)
    if before is not None and not is_active and not _has_active_input(connection, policy):
        return False  # the key prefixes belong to the active pattern or prefix
    if load_group(connection, group := group_name(item.name)) is None:  # events wait from now on
        floor = handler_groups.define(
            apply, group, policy["pattern"], policy["partitions"], policy.get("start"), 0
        )
        if isinstance(floor, Rejection):
            return floor
    deployed = WorkerHook(
        name=item.name,
        owner=owner,
        pattern=policy["pattern"],
        key_prefixes=tuple(key_prefixes),
        is_reserved=bool(is_reserved),
        is_released=False,
    )
    if deployed != before or apply.revision != revision:
        worker_hooks.store(connection, deployed)
        registrations.record_change(connection)
    return _limit_refusal(connection, owner) or is_active


def withdraw(apply: ApplyContext, member: Any, handlers: Any, revision: Any) -> Rejection | None:
    """Apply `hook.withdraw`: record that a worker (`member`) has stopped cleanly.

    This skips handlers that have another worker, or a policy that is newer than `revision`.
    """
    connection = apply.connection
    if not (isinstance(member, str) and _are_strings(handlers) and is_count(revision)):
        return malformed("hook.withdraw: expected a member, a list of handlers and a revision")
    for name, registration in registrations.load(connection, handlers).items():
        hook = registration.worker_hook
        group = load_group(connection, group_name(name))
        if hook is None or group is None or registration.revision > revision:
            continue
        blocked_events.note_deploy(apply, name)  # a crash, unlike a deploy, is no clean stop
        members = set(group_reads.members_of(connection, group.name))
        if members <= {member}:  # it may still be leaving
            worker_hooks.store(connection, hook._replace(withdrawn_token=group.token))
    return None


def release(apply: ApplyContext, handler: Any) -> bool | Rejection:
    """Apply `hook.release`: let others take a handler's name. Return whether that is new."""
    connection = apply.connection
    if not isinstance(handler, str):
        return malformed("handler: expected a string")
    if (found := worker_hooks.find(connection, handler)) is None:
        return Rejection("unknown_handler", f'no worker has deployed a handler "{handler}"')
    if refusal := worker_hooks.refuse_with_workers(connection, handler):
        return refusal
    if not found.is_released:
        worker_hooks.store(connection, found._replace(is_released=True))
        registrations.record_change(connection)
    return not found.is_released


def refuse(apply: ApplyContext, code: Any, detail: Any) -> Rejection:
    """Apply `hook.refuse`, which always fails. It replaces effects that a worker may not apply."""
    is_valid = _are_strings([code, detail])
    return Rejection(code, detail) if is_valid else malformed("hook.refuse: expected two strings")


def affected_names(connection: apsw.Connection, policy: deploys.Policy, owner: str) -> list[str]:
    """Return a handler's name, and those whose position its deploy may take over."""
    earlier = deploys.predecessors(connection, policy, owner)
    return [policy["name"], *earlier, *deploys.successors(connection, policy)]


def claim_refusal(connection: apsw.Connection, name: str, principal: str) -> Rejection | None:
    """Return why a name is not available to the workers of a principal, or None."""
    if (found := worker_hooks.find(connection, name)) is not None:
        if found.is_released or may_replace(connection, found.owner, principal):
            return None
        remedy = f"choose another name, or stop its workers and run `cluster hook release {name}`"
        return Rejection("handler_owned", f'"{name}" belongs to {found.owner}: {remedy}')
    row = registrations.find(connection, name)
    is_reported = connection.execute("SELECT 1 FROM hook_nodes WHERE name = ?", (name,)).get
    if is_reported or (row is not None and not row.removed):
        return Rejection("handler_in_use", f'"{name}" runs on the nodes')
    return None


def _active_policy(connection: apsw.Connection, name: str) -> deploys.Policy:
    return registrations.load(connection, [name])[name].policy


def _may_roll_back(apply: ApplyContext, policy: deploys.Policy) -> bool:
    """Return False for a module that never had the name. The other service may only be down."""
    if apply.version < worker_hooks.MODULES_SINCE:
        return True
    name = policy["name"]
    is_other = policies.is_other_module(policy, _active_policy(apply.connection, name))
    return not is_other or policy["defined_in"] in worker_hooks.modules_of(apply.connection, name)


def _record_module(
    apply: ApplyContext, policy: deploys.Policy, replaced: deploys.Policy | None
) -> None:
    """Add the module of an active policy to those of its name. A new owner begins a new list."""
    if apply.version < worker_hooks.MODULES_SINCE:
        return
    modules = [policy.get("defined_in")]
    if replaced is not None:
        modules += worker_hooks.modules_of(apply.connection, policy["name"])
        if replaced["version"] != policy["version"]:
            modules.append(replaced.get("defined_in"))
    worker_hooks.store_modules(apply.connection, policy["name"], filter(None, modules))


def _has_active_input(connection: apsw.Connection, policy: dict[str, Any]) -> bool:
    """Check whether a policy reads the same pattern and keys as the active policy."""
    active = _active_policy(connection, policy["name"])
    return all(policy.get(key) == active.get(key) for key in ("pattern", "keys"))


def _namesake_refusal(connection: apsw.Connection, policy: dict[str, Any]) -> Rejection | None:
    """Refuse a second hook that has an existing hook's name by accident.

    Such a hook has the same version, but another source and other input. If it replaced the
    existing hook, the events of that hook would be skipped.
    """
    name = policy["name"]
    active = _active_policy(connection, name)
    is_rival = policy["version"] == active["version"] and not _has_active_input(connection, policy)
    if not (is_rival and policies.has_other_source(policy, active)):
        return None
    remedy = f"choose another name, or replace that one with version={active['version'] + 1}"
    return Rejection(
        "definition_conflict", f'"{name}" is a hook in {active["defined_in"]}: {remedy}'
    )


def _register(apply: ApplyContext, node: str, item: ReportedHandler, *, is_rollback: bool) -> bool:
    """Register a policy, and return whether it is the active one."""
    own_groups = handler_groups.of_handler(apply.connection, item.name)
    used_before = {item.name: handler_groups.usage(apply.connection, item.name, own_groups)}
    _, _, verdict, _ = registering.register_handler(
        apply, node, item, own_groups, is_rollback=is_rollback, owner=apply.actor
    )
    handler_groups.settle(apply, used_before)
    return bool(verdict != registrations.KEPT)


def _limit_refusal(connection: apsw.Connection, owner: str) -> Rejection | None:
    owners = [*worker_hooks.owners(connection).values()]
    for count, limit, subject in (
        (owners.count(owner), OWNER_HOOKS_MAX, "one owner"),
        (len(owners), WORKER_HOOKS_MAX, "all workers"),
        (len(registrations.resident_names(connection)), HOOKS_MAX, "a cluster"),
    ):
        if count > limit:
            remedy = "remove unused ones with `cluster hook forget`"
            return Rejection("limit_exceeded", f"{subject} may have {limit} handlers: {remedy}")
    return None


def _are_strings(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(each, str) for each in value)
