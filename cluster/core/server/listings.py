"""Requests that list topics, delayed events, dead letters, replays, rules and tokens."""

from typing import Any

import apsw

from cluster.core.access import token_listing
from cluster.core.machine.access import quota_table
from cluster.core.machine.access import state as access_state
from cluster.core.server.context import ReadContext
from hooks import capture
from pubsub import group_reads
from pubsub.consumer_groups import dead_letters, replays
from pubsub.publishing import delayed
from pubsub.retention_rules import listing as list_retention_rules
from tremula.errors import Rejected
from tremula.events.topics import did_you_mean
from tremula.limits.events import GROUPS_MAX, READ_ROWS_MAX
from tremula.values.rejection import Rejection


def topics(context: ReadContext, after: str | None, limit: int | None) -> object:
    """`topics.list` -> [[[topic, newest revision], ...], more]."""
    return context.machine.topics(after or "", page_size(limit))


def delayed_events(context: ReadContext, after_id: int | None, limit: int | None) -> object:
    """`delayed.list` -> [[[id, due_ms, topic, key, bytes], ...], more]."""
    return delayed.page(context.machine.connection, after_id or 0, page_size(limit))


def unknown_group_error(connection: apsw.Connection, name: str) -> Rejected:
    """Return the error for a request about a group that does not exist."""
    hint = did_you_mean(name, group_reads.names(connection, limit=GROUPS_MAX))
    return Rejected("unknown_group", f'there is no consumer group "{name}"{hint}')


def letters(
    context: ReadContext,
    group: str,
    after: int | None,
    limit: int | None,
    connection: apsw.Connection,
) -> object:
    """`dlq.list` -> maps, by revision. It reads each job, and each event that has no copy."""
    found = dead_letters.listing(connection, group, after or 0, page_size(limit))
    if found is None:
        raise unknown_group_error(connection, group)
    return found


def letter(context: ReadContext, group: str, revision: int) -> object:
    """`dlq.show` -> a map with the letter's event."""
    return dead_letters.show(context.machine.connection, group, revision)


def replays_(context: ReadContext) -> object:
    """`replay.list` -> maps, by id."""
    return replays.listing(context.machine.connection)


def replay(context: ReadContext, replay_id: int) -> object:
    """`replay.show` -> a list with its map, if it is kept."""
    return [each for each in replays.listing(context.machine.connection) if each["id"] == replay_id]


def retention_rules(context: ReadContext) -> object:
    """`retention.list` -> maps, in the order in which the rules are evaluated."""
    return list_retention_rules(context.machine.connection)


def capture_rules(context: ReadContext) -> list[dict[str, Any]]:
    """`capture.list` -> maps, by prefix."""
    return [rule._asdict() for rule in capture.listing(context.machine.connection)]


def tokens(
    context: ReadContext,
    after: str | None,
    limit: int | None,
    search: str | None,
    connection: apsw.Connection,
) -> object:
    """`token.list` -> maps, by name; never a secret, or the hash of one."""
    found = token_listing.page(connection, after or "", page_size(limit), search or "")
    return [_with_quota(context, connection, each) for each in found]


def token(context: ReadContext, name: str) -> object:
    """`token.show` -> a map, as `token.list` has it."""
    found = token_listing.show(context.machine.connection, name)
    if isinstance(found, Rejection):
        return found
    return _with_quota(context, context.machine.connection, found)


def _with_quota(
    context: ReadContext, connection: apsw.Connection, found: dict[str, Any]
) -> dict[str, Any]:
    now_ms = max(context.machine.wall_ms, context.node.wall_ms())  # an idle cluster's clock stands
    return quota_table.with_quota(connection, found, now_ms)


def roles(context: ReadContext) -> list[dict[str, Any]]:
    """`role.list` -> maps, the built-in ones first."""
    found = access_state.roles_of(context.machine.connection).items()
    return [
        {"name": name, "grants": grants, "built_in": name in access_state.BUILT_IN_ROLES}
        for name, grants in found
    ]


def page_size(limit: int | None) -> int:
    """Return the number of rows in a page, given the client's limit."""
    return min(limit or READ_ROWS_MAX, READ_ROWS_MAX)
