"""Decide from the cluster state which handlers a node runs, and under which policy.

A handler's code belongs to the node, but its policy belongs to the cluster. A node routes and
handles events by the registered policy, whatever its own configuration file says. This module only
reads local state.

    scope      members of the group           group
    cluster    every node                     hook.NAME
    selector   nodes with matching labels     hook.NAME
    leader     the leader                     hook.NAME
    node       every node, in its own group   hook.NAME@NODE
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import apsw

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.terms import Scope
from hooks.replicated import registrations, settings
from hooks.replicated.registrations import Registration
from pubsub import history


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveConfig:
    """The cluster's active handlers and settings."""

    registered: Mapping[str, Registration]
    publish_topics: tuple[str, ...]  # the topics that reach handlers; empty means all
    is_paused: bool = False  # restored for a rehearsal

    @classmethod
    def load(cls, connection: apsw.Connection) -> "ActiveConfig":
        """Read the resident handlers, those that they wait for, and the settings."""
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
    has_jobs: bool = True  # every node in the cluster supports jobs


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """A handler's placement on one node."""

    definition: HandlerDefinition  # this node's code with the active policy
    group: str
    is_member: bool  # whether this node should be in the handler's group
    runs_jobs: bool = False  # whether this node runs the handler's jobs
    problem: str | None = None  # why this node cannot run the handler

    def is_compatible_with(self, other: "Placement") -> bool:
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
    problem: str | None = None
    definition = handler
    if registration is None:
        return Placement(
            definition=handler, group=handler.group_of(node_info.name), is_member=False
        )
    there, own = registration.policy["type"], handler.registered_type.value
    if there != own:
        problem = f'it is registered as a handler of type "{there}", not "{own}"'
    else:
        try:
            definition = handler.with_policy(registration.policy)
        except (ValueError, TypeError, KeyError) as error:
            problem = f"its registered policy needs a newer release: {error}"
    fits = problem is None and is_in_scope(definition, node_info)
    # events wait until jobs are supported
    fits = fits and (node_info.has_jobs or definition.queue is None)
    return Placement(
        definition=definition,
        group=definition.group_of(node_info.name),
        is_member=fits and definition.gets_events,
        runs_jobs=fits
        and definition.queue is not None
        and registration.enabled
        and not active.is_paused,
        problem=problem,
    )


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
