"""Decide which handlers can be called, and which can have timers. Pure code, no I/O.

A *call* runs one handler for a client that waits for the result. A *timer* is a delayed event for
one handler. Both name their handler, which may have been renamed or split since. The lookups here
therefore follow renames. A consumer group's *heir* is the group that has taken over its position.
"""

from functools import lru_cache
from typing import Final

import apsw
import msgpack

from hooks.configuration.definition import HandlerDefinition, HandlerType, group_name
from hooks.configuration.terms import Scope
from pubsub.apply import Apply
from pubsub.group_state.heirs import heirs_of
from tremula.events import sources

_POLICIES_CACHED_MAX: Final = 1_024
_CURRENT_POLICIES: Final = (  # one row for each of `current_names`
    "SELECT (SELECT policy FROM hooks WHERE name = coalesce(new, ?1) AND NOT removed)"
    " FROM (SELECT 1) LEFT JOIN hook_renames ON old = ?1 ORDER BY new"
)


def current_names(connection: apsw.Connection, handler: str) -> list[str]:
    """Return a handler's own name, or the names of those that have taken its place."""
    rows = connection.execute("SELECT new FROM hook_renames WHERE old = ? ORDER BY new", (handler,))
    return [name for (name,) in rows] or [handler]


def find(connection: apsw.Connection, handler: str, topic: str | None) -> HandlerDefinition | None:
    """Return the active definition of a handler, or of its successor for a topic. Hot path."""
    found = None
    for (policy,) in connection.execute(_CURRENT_POLICIES, (handler,)):
        if found is None or (topic is not None and not found.matches(topic)):
            found = None if policy is None else _definition_of(policy)
    return found


def committing_handler(apply: Apply) -> str | None:
    """Return the handler whose checkpoint is being applied, if any."""
    source = apply.source or ""
    return sources.name_in(source) if source.startswith(sources.HOOK) else None


def commits_for(apply: Apply, group: str) -> bool:
    """Return whether the checkpoint is that of a group, of its heir, or of its predecessor."""
    handler = committing_handler(apply)
    if handler is None:
        return False
    own = group_name(handler)
    connection = apply.connection
    return own == group or own in heirs_of(connection, group) or group in heirs_of(connection, own)


@lru_cache(_POLICIES_CACHED_MAX)
def _definition_of(policy: bytes) -> HandlerDefinition | None:
    try:
        return HandlerDefinition.from_policy(msgpack.unpackb(policy), None)
    except ValueError, TypeError, KeyError:
        return None


def mode_problem(definition: HandlerDefinition) -> str | None:
    """Return why a handler cannot get any timer, or None."""
    if definition.queue is not None or definition.submits_jobs:
        return "it runs in jobs"
    if definition.scope is Scope.NODE:
        return 'it has scope="node"'
    return None


def timer_problem(definition: HandlerDefinition, topic: str) -> str | None:
    """Return why a handler cannot get a timer with this topic, or None."""
    if problem := mode_problem(definition):
        return problem
    if not definition.matches(topic):
        return f'it does not handle the topic "{topic}"'
    return None


def call_problem(definition: HandlerDefinition, topic: str) -> str | None:
    """Return why a handler cannot be called with this topic, or None. Hot path."""
    if definition.type not in (HandlerType.IN_PROCESS, HandlerType.SHELL):
        problem: str | None = "it is neither a function nor a command"
    elif definition.batch_max > 1:
        problem = "it takes batches"
    elif definition.debounce_ms or definition.throttle_ms:
        problem = "it skips events, with debounce or throttle"
    else:
        problem = timer_problem(definition, topic)
    return problem and f'handler "{definition.name}" cannot be called: {problem}'
