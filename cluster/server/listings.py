"""Requests that list stored objects: topics, delayed events, dead letters, replays, jobs,
schedules, rules and tokens."""

from __future__ import annotations

import json
from typing import Any, Final

import apsw

from cluster.access import quota_table, token_listing
from cluster.access import state as access_state
from cluster.server.context import ReadContext
from hooks import capture
from hooks.jobs.submission import EVENT_TYPE
from hooks.schedules import state as schedule_state
from hooks.vetoes import state as veto_state
from pubsub import groups, retention
from pubsub.consumer_groups import dead_letters, replays
from pubsub.group_state import job_tables
from pubsub.jobs import listing
from pubsub.jobs import queues as job_queues
from pubsub.publishing import delayed
from tremula.errors import Rejected
from tremula.events.topics import did_you_mean
from tremula.limits.events import GROUPS_MAX, READ_ROWS_MAX
from tremula.values.rejection import Rejection

PREVIEW_CHARACTERS_MAX: Final = 200


def topics(context: ReadContext, after: str | None, limit: int | None) -> object:
    """`topics.list` -> [[[topic, newest revision], ...], more]."""
    return context.machine.topics(after or "", page_size(limit))


def delayed_events(context: ReadContext, after_id: int | None, limit: int | None) -> object:
    """`delayed.list` -> [[[id, due_ms, topic, key, bytes], ...], more]."""
    return delayed.page(context.machine.connection, after_id or 0, page_size(limit))


def unknown_group_error(connection: apsw.Connection, name: str) -> Rejected:
    """Return the error for a request about a group that does not exist."""
    hint = did_you_mean(name, groups.names(connection, limit=GROUPS_MAX))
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
    found = dead_letters.show(context.machine.connection, group, revision)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    return found


def replays_(context: ReadContext) -> object:
    """`replay.list` -> maps, by id."""
    return replays.listing(context.machine.connection)


def replay(context: ReadContext, replay_id: int) -> object:
    """`replay.show` -> a list with its map, if it is kept."""
    return [each for each in replays.listing(context.machine.connection) if each["id"] == replay_id]


def queues(
    context: ReadContext, after: str | None, limit: int | None, search: str | None
) -> object:
    """`queue.list` -> maps, by name."""
    return job_queues.listing(
        context.machine.connection, after or "", page_size(limit), search or ""
    )


def queue(context: ReadContext, name: str) -> object:
    """`queue.show` -> a map, as `queue.list` has it."""
    found = job_queues.show(context.machine.connection, name)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    return found


def job(context: ReadContext, queue: str, job_id: int) -> object:
    """`job.show` -> a map with everything about a job."""
    found = listing.show(context.machine.connection, queue, job_id)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    return found


def jobs(
    context: ReadContext,
    queue: str,
    filters: dict[str, Any] | None,
    after: int | None,
    limit: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.list` -> maps, by id."""
    found = listing.listing(connection, queue, filters or {}, after or 0, page_size(limit))
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    return [{**job, "payload_preview": _payload_preview(connection, job)} for job in found]


def _payload_preview(connection: apsw.Connection, job: dict[str, Any]) -> str | None:
    """Return the start of a payload, unless it is large, binary, or an event with other grants."""
    if job["size_bytes"] >= job_tables.SUMMARIZED_FROM_BYTES:
        return None
    content = job_tables.content_of(connection, job["id"])
    if content.content_type == EVENT_TYPE:
        return None
    try:
        return content.payload.decode()[:PREVIEW_CHARACTERS_MAX]
    except UnicodeDecodeError:
        return None


def job_ids(
    context: ReadContext,
    queue: str,
    filters: dict[str, Any] | None,
    after: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.find` -> ids."""
    found = listing.matching_ids(connection, queue, filters or {}, after or 0)
    if isinstance(found, Rejection):
        raise Rejected.of(found)
    return found


def schedules_(
    context: ReadContext, after: str | None, limit: int | None, search: str | None
) -> list[dict[str, Any]]:
    """`schedule.list` -> maps, by name."""
    found = schedule_state.page(
        context.machine.connection, after or "", page_size(limit), search or ""
    )
    return [schedule._asdict() for schedule in found]


def schedule(context: ReadContext, name: str) -> dict[str, Any]:
    """`schedule.show` -> a map, with the nodes whose files have it."""
    connection = context.machine.connection
    found = schedule_state.find(connection, name)
    if found is None:
        raise Rejected.of(schedule_state.unknown(name))
    return {**found._asdict(), "files": list(schedule_state.in_files(connection, name))}


def retention_rules(context: ReadContext) -> object:
    """`retention.list` -> maps, in the order in which the rules are evaluated."""
    return retention.listing(context.machine.connection)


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
        raise Rejected.of(found)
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


def veto_rules(context: ReadContext) -> object:
    """`veto.list` -> maps, by name."""
    machine = context.machine
    found = []
    for status in veto_state.listing(machine.connection):
        last = status.last
        found.append(
            {
                **status.rule.as_dict(),
                "schema": json.loads(status.rule.schema or "null"),
                "enabled": status.enabled,
                "refused": status.refused,
                "passed": status.passed,
                "last": last
                and {
                    "operation": last[0],
                    "about": last[1],
                    "reason": last[2],
                    "time_ms": machine.to_wall_ms(last[3]),
                },
                "nodes": [node for node in status.nodes if node],
                "by_request": veto_state.BY_REQUEST in status.nodes,
                "differing": [node or "a request" for node in status.differing],
            }
        )
    return found
