"""Verify at apply that the state behind a request's names is still the one that was checked.

A precondition is `[view, arguments, allowed]`. A view reads the state that decides the required
grants, and apply refuses the operation if it returns a value that is not in `allowed`. A value that
has disappeared needs no grant, so it does not count. The client repeats a refused request, and the
node checks it again. targets.py selects the views for each request.

What a view returns is part of the entry format: add a view instead of changing one. Pure code.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Any, Final

import apsw

from cluster.leases import table as lease_table
from hooks.replicated import handler_groups, owners
from hooks.schedules import state as schedule_state
from hooks.webhooks import state as webhook_state
from pubsub.consumer_groups import membership
from pubsub.group_state import job_tables
from pubsub.group_state.group_tables import Group, load_group
from tremula.events.topics import compiled

Target = tuple[str, list[Any]]
"""The name and the arguments of a view."""
Values = Iterable[Any]


def observe(connection: apsw.Connection, targets: Iterable[Target]) -> list[list[Any]]:
    """Return the preconditions that allow what the views return now."""
    return [[view, args, [*_VIEWS[view](connection, *args)]] for view, args in targets]


def hold(connection: apsw.Connection, preconditions: list[Any]) -> bool:
    """Check the preconditions of an operation. A malformed one never holds."""
    try:
        return all(
            set(_VIEWS[view](connection, *args)) <= set(allowed)
            for view, args, allowed in preconditions
        )
    except (TypeError, ValueError, LookupError, AttributeError, OverflowError):
        return False


def _lease(connection: apsw.Connection, lease_id: int, prefixes: list[str]) -> Values:
    key = lease_table.first_key_outside(connection, lease_id, prefixes)
    return () if key is None else (key,)


def _definition(group: Group) -> str:
    """Identify a group's pattern. The version tells if it was another one in between."""
    return f"{group.id} {group.version} {group.pattern}"


def _group(connection: apsw.Connection, name: str) -> Values:
    group = load_group(connection, name)
    is_of_events = group is not None and not job_tables.is_queue(connection, name)
    return (_definition(group),) if group and is_of_events else ()


def _member(connection: apsw.Connection, member: str) -> Values:
    return map(_definition, membership.groups_of(connection, member))


def _letters(connection: apsw.Connection, name: str, revisions: list[int] | None) -> Values:
    """Return the group, and those of its dead letters that its pattern does not match: the given
    ones by revision, or else all of them by topic."""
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


def _handler(connection: apsw.Connection, name: str) -> Values:
    for group in handler_groups.of_handler(connection, name):
        yield from _letters(connection, group, None)


def _webhook(connection: apsw.Connection, webhook_id: str) -> Values:
    """Identify a webhook's definition, and whose the handler of that name is."""
    if (webhook := webhook_state.find(connection, webhook_id)) is not None:
        yield f"{webhook.created_ms}.{webhook.version}"
    if connection.execute("SELECT 1 FROM hooks WHERE name = ?", (webhook_id,)).get:
        yield owners.find(connection, webhook_id)


def _replay(connection: apsw.Connection, replay_id: int) -> Values:
    rows = connection.execute("SELECT group_id FROM replays WHERE id = ?", (replay_id,))
    return [group_id for (group_id,) in rows]


def _schedule(connection: apsw.Connection, name: str) -> Values:
    known = schedule_state.find(connection, name)
    return () if known is None else (known.digest,)


def _rule(connection: apsw.Connection, name: str) -> Values:
    rows = connection.execute("SELECT rule FROM veto_rules WHERE name = ?", (name,))
    return [sha256(packed).digest() for (packed,) in rows]


_VIEWS: Final[dict[str, Callable[..., Values]]] = {
    "lease": _lease, "group": _group, "member": _member, "letters": _letters, "handler": _handler,
    "webhook": _webhook, "moved jobs": job_tables.moved_to, "replay": _replay,
    "schedule": _schedule, "rule": _rule,
}  # fmt: skip
