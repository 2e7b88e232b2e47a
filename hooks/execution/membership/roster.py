"""Decide from the cluster state which handlers a node runs.

The hook service calls `placement_of` for each handler that the node has code for. The result says
whether the node joins the handler's consumer group, and which of the handler's jobs it runs.

A *policy* is a handler's settings without its code. During a deploy, nodes may declare different
policies, of which one is *active*. The members of a group must agree on its events and their order,
so a node whose policy conflicts with the active one keeps the handler on *standby*. Otherwise the
handler's scope decides:

    scope      members of the group           group
    cluster    every node                     hook.NAME
    selector   nodes with matching labels     hook.NAME
    leader     the leader                     hook.NAME
    node       every node, in its own group   hook.NAME@NODE
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

import apsw

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.keys import shared_name
from hooks.configuration.terms import ExecutionMode, Scope
from hooks.ports import ClusterPort
from hooks.replicated import policies, registrations, settings, worker_hooks
from hooks.replicated.registrations import Registration
from pubsub import history
from tremula.events.topics import Pattern

_NAME_TAKEN: Final = "this name belongs to a webhook or an owner: rename the handler in its file"
_NAME_OF_WORKERS: Final = "workers own this name: rename it, or use `cluster hook release`"


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveConfig:
    """The cluster's handlers and settings.

    A *policy* is the part of a handler's definition that the cluster stores. Nodes may declare
    different ones during a deploy, and each registration has the one that is *active*.
    """

    registered: Mapping[str, Registration]
    publish_topics: tuple[str, ...]  # the topics that reach handlers; empty means all
    is_paused: bool = False  # restored for a rehearsal

    @classmethod
    def load(cls, connection: apsw.Connection) -> ActiveConfig:
        """Read the settings, and all handlers except the webhooks that run on demand.

        Such a webhook is included if another handler names it in `after`.
        """
        registered = registrations.load_resident(connection)
        awaited = {name for each in registered.values() for name in _after(each)}
        return cls(
            registered=registered
            | registrations.load(connection, sorted(awaited - set(registered))),
            publish_topics=tuple(settings.publish_topics(connection)),
            is_paused=history.is_paused(connection),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeInfo:
    """The properties of a node that determine which handlers it runs."""

    name: str
    labels: Mapping[str, str]
    is_leader: bool

    @classmethod
    def of(cls, port: ClusterPort) -> NodeInfo:
        return cls(name=port.node, labels=port.labels, is_leader=port.is_leader)


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Whether and how a handler runs on one node."""

    definition: HandlerDefinition
    group: str
    is_member: bool  # whether this node should be in the handler's group
    needs_group: bool = False  # the group must exist even if no node joins it, so that events wait
    jobs: tuple[HandlerDefinition, ...] = ()  # one for each kind of job that this node runs for it
    standby: str | None = None  # why it leaves the events to other code, and how to change that
    problem: str | None = None  # why this node cannot run the handler

    def is_compatible_with(self, other: Placement) -> bool:
        """Return whether the in-flight events of `other` remain valid under this placement."""
        mine, others = self.definition, other.definition
        return (
            self.group == other.group
            and mine.type is others.type
            and mine.partitions == others.partitions
        )


def placement_of(
    handler: HandlerDefinition, active: ActiveConfig, node_info: NodeInfo
) -> Placement:
    """Return the placement of a handler that this node has code for."""
    registration = active.registered.get(handler.name)
    idle = Placement(definition=handler, group=handler.group_of(node_info.name), is_member=False)
    if registration is None:
        return idle
    if handler.is_stored and registration.policy["type"] == handler.type:
        try:
            handler = handler.with_policy(registration.policy)
        except (ValueError, TypeError, KeyError) as error:
            return replace(idle, problem=f"its registered policy needs a newer release: {error}")
    elif reason := _standby_reason(handler, active):
        return replace(idle, standby=f"on standby: {reason}")
    fits = is_in_scope(handler, node_info)
    runs_jobs = fits and registration.enabled and not active.is_paused
    return Placement(
        definition=handler,
        group=handler.group_of(node_info.name),
        is_member=fits and handler.gets_events,
        needs_group=handler.gets_events and not handler.is_stored,
        jobs=_job_handlers(handler, registration) if runs_jobs else (),
    )


def _standby_reason(handler: HandlerDefinition, active: ActiveConfig) -> str | None:
    """Return why a handler must not run under its own policy for now, or None."""
    registration, own = active.registered[handler.name], handler.policy()
    policy = registration.policy
    if registration.renamed_to is not None:
        return f'"{registration.renamed_to}" has taken its place; it resumes if that one is removed'
    if policies.is_namesake(own, policy):
        return f"{policies.name_taken(policy)}; rename the other one"
    has_own_group = handler.scope is Scope.NODE and policy["scope"] == Scope.NODE
    keys = policies.conflicting_keys(own, policy)
    if has_own_group or not handler.gets_events:
        return None
    higher = f"version {registration.version + 1}"
    if not keys:
        remedy = f"rename this one, or give it {higher} if the function has moved"
        return f"{policies.name_taken(policy)}; {remedy}" if is_rival(handler, policy) else None
    remedy = f"it runs once that definition is no longer deployed anywhere, or with {higher}"
    origin = f" in {policy['defined_in']}" if policies.has_other_source(own, policy) else ""
    names = ", ".join(map(shared_name, keys))
    return f"the active definition{origin} differs in {names}; {remedy}"


def is_rival(handler: HandlerDefinition, active: Mapping[str, object]) -> bool:
    """Return whether a function has the name of one in another module."""
    is_function = handler.type is HandlerType.IN_PROCESS
    return is_function and policies.is_other_module(handler.policy(), active)


def _job_handlers(
    handler: HandlerDefinition, registration: Registration
) -> tuple[HandlerDefinition, ...]:
    """Return a definition for the handler's jobs, and one for those of its previous policy."""
    current = () if handler.queue is None else (handler,)
    route = registration.former_jobs
    if route is None or (route.queue, route.job) == (handler.queue, handler.name):
        return current
    former = replace(
        handler, execution_mode=ExecutionMode.JOB, queue=route.queue, job=Pattern(route.job)
    )
    return (*current, former)


def _after(registration: Registration) -> list[str]:
    after = registration.policy.get("after")
    return [name for name in after if isinstance(name, str)] if isinstance(after, list) else []


def is_in_scope(definition: HandlerDefinition, node_info: NodeInfo) -> bool:
    """Return whether the handler's scope includes this node."""
    if definition.scope is Scope.LEADER:
        return node_info.is_leader
    if definition.scope is Scope.SELECTOR:
        return all(node_info.labels.get(name) == value for name, value in definition.selector)
    return True


def members_to_evict(members: Iterable[str], own: str, predecessor: str | None) -> dict[str, bool]:
    """Return the members that a new leader evicts from a leader-scoped group.

    The value is True for an immediate eviction. An earlier member on this same node is dead, while
    members on other nodes may soon leave on their own.
    """
    node = f"{own.partition('/')[0]}/"
    return {
        member: member.startswith(node) for member in members if member not in (own, predecessor)
    }


def taken_names(
    connection: apsw.Connection, handlers: Iterable[HandlerDefinition], by_webhooks: Iterable[str]
) -> dict[str, str]:
    """Return the reason for each of a node's handlers whose name belongs to others."""
    taken = dict.fromkeys(by_webhooks, _NAME_TAKEN)
    for each in handlers:
        if worker_hooks.excludes_nodes(connection, each.name, each.pattern.text):
            taken[each.name] = _NAME_OF_WORKERS
    return taken


def missing_types(
    handlers: Iterable[HandlerDefinition], types: Iterable[HandlerType]
) -> dict[str, str]:
    """Return the reason for each handler whose type this node has no runner for."""
    known = dict.fromkeys(types)
    return {
        handler.name: f'this node runs no handlers of type "{handler.type.value}"'
        for handler in handlers
        if handler.type not in known
    }
