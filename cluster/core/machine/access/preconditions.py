"""Verify at apply that the state which a permission check has read is unchanged.

Some requests name an object whose state decides the required grants. For example, consuming from a
group needs the grant for that group's pattern. The pattern may change between the check on one node
and the apply of the request, so the logged operation carries preconditions.

A precondition is `[view, arguments, allowed]`. A *view* is a named query of the state, and
`allowed` is what it returned during the check. Apply refuses the operation if the view now returns
any other value. A value that has disappeared needs no grant, so it does not count. The client
repeats a refused request, and the node checks it again. cluster/core/access/targets.py selects the
views for each request.

What a view returns is part of the entry format: add a view instead of changing one. Pure code.
"""

import json
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import apsw

from cluster.core.machine.plugins import plugins
from pubsub.consumer_groups import membership
from pubsub.group_state import job_tables
from pubsub.group_state.group_tables import Group, load_group
from tremula.events.topics import compiled

Target = tuple[str, list[Any]]
"""The name and the arguments of a view."""
Values = Iterable[Any]


def observe(connection: apsw.Connection, targets: Iterable[Target]) -> list[list[Any]]:
    """Return the preconditions that allow what the views return now."""
    return [[view, args, [*_views()[view](connection, *args)]] for view, args in targets]


def hold(connection: apsw.Connection, preconditions: list[Any]) -> bool:
    """Check the preconditions of an operation. A malformed one never holds."""
    try:
        return all(
            set(_views()[view](connection, *args)) <= set(allowed)
            for view, args, allowed in preconditions
        )
    except TypeError, ValueError, LookupError, AttributeError, OverflowError:
        return False


def _definition(group: Group) -> str:
    """Identify a group's pattern. The version tells if it was another one in between."""
    return f"{group.id} {group.version} {group.pattern}"


def _group(connection: apsw.Connection, name: str) -> Values:
    group = load_group(connection, name)
    is_of_events = group is not None and not job_tables.is_queue(connection, name)
    return (_definition(group),) if group and is_of_events else ()


def _member(connection: apsw.Connection, member: str) -> Values:
    return map(_definition, membership.groups_of(connection, member))


def dead_letters(connection: apsw.Connection, name: str, revisions: list[int] | None) -> Values:
    """Return a group's definition, and its dead letters that need a grant of their own.

    Those are the ones whose topic the group's current pattern does not match. With `revisions`,
    they are returned as revisions. Otherwise the topics of all such dead letters are returned.
    """
    if (group := load_group(connection, name)) is None or job_tables.is_queue(connection, name):
        return ()
    rows: Iterable[Any]
    if revisions is None:
        query = "SELECT DISTINCT topic, topic FROM dead_letter_events WHERE group_id = ?"
        rows = connection.execute(query, (group.id,))
    else:
        query = "SELECT topic, revision FROM dead_letter_events WHERE group_id = ?"
        query += " AND revision IN (SELECT value FROM json_each(?))"
        rows = connection.execute(query, (group.id, json.dumps(revisions)))
    pattern = compiled(group.pattern)
    return [_definition(group), *(value for topic, value in rows if not pattern.matches(topic))]


def _replay(connection: apsw.Connection, replay_id: int) -> Values:
    rows = connection.execute("SELECT group_id FROM replays WHERE id = ?", (replay_id,))
    return [group_id for (group_id,) in rows]


@cache
def _views() -> dict[str, Callable[..., Values]]:
    return {
        "group": _group, "member": _member, "letters": dead_letters, "replay": _replay,
        **plugins().views,
    }  # fmt: skip
