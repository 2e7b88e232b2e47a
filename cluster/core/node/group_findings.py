"""`cluster doctor` findings for consumer groups, including those of handlers: stalled groups, and
groups that hold back retention. Only the leader reports them, to avoid duplicates."""

from collections.abc import Iterator
from itertools import chain
from typing import Any

import apsw

from cluster.core.node.metrics.groups import GROUPS_SHOWN_MAX, age_s, furthest_behind
from cluster.core.server.backlogs import CountBacklog, OpenIndex, backlog_counter
from cluster.core.system.findings import Finding, format_seconds
from hooks.configuration.definition import handler_of
from pubsub import group_reads, retention
from pubsub.consumer_groups import losses, sleeping

STALLED_AFTER_S = 30
"""Warn if an event waits longer than this although the group has members."""
LOSS_REPORTED_MS = 86_400_000
"""How long lost events are reported. `cluster group describe` still shows them afterwards."""


def group_findings(
    open_index: OpenIndex, steady_ms: int, now_ms: int, connection: apsw.Connection
) -> list[Finding]:
    """Check a bounded number of the groups that hold back retention, lost events, or are awake.

    The group of an idle webhook sleeps, and is *awake* while it has events. All others are
    *resident*.
    """
    patterns_by_group: dict[str, list[str]] = {}
    for pattern, group in retention.held_back(connection, steady_ms):
        patterns_by_group.setdefault(group, []).append(pattern)
    found: list[Finding] = []
    resident, awake = [*group_reads.patterns(connection)], furthest_behind(connection)
    first = (each[:GROUPS_SHOWN_MAX] for each in ([*patterns_by_group], resident, awake))
    losers = losses.losers(connection, steady_ms - LOSS_REPORTED_MS, GROUPS_SHOWN_MAX)
    with backlog_counter(connection, open_index) as count_backlog:
        for name in dict.fromkeys(chain(*first, losers)):
            described = group_reads.describe(connection, name, slowest_only=True)
            if described is not None:
                found += _group_findings(
                    connection, described, patterns_by_group.get(name, []), count_backlog, now_ms
                )
                found += _lost_event_findings(described, steady_ms)
    return found


def stalled_ms(
    connection: apsw.Connection, count_backlog: CountBacklog, now_ms: int, group: str
) -> int:
    """Return how long the oldest event of a stalled group has waited, or else 0."""
    waiting = count_backlog(group)
    age = age_s(connection, waiting.oldest, now_ms)
    return round(age * 1000) if waiting.events and age >= STALLED_AFTER_S else 0


def _lost_event_findings(group: dict[str, Any], steady_ms: int) -> Iterator[Finding]:
    """Report for a day that retention deleted events that the group had not read."""
    if group["lost"] and steady_ms < group["lost_steady_ms"] + LOSS_REPORTED_MS:
        ago = format_seconds((steady_ms - group["lost_steady_ms"]) / 1000)
        name, lost = group["name"], group["lost"]
        text = f"{name}: retention deleted {lost} unread events, most recently {ago} ago"
        yield Finding("groups", "warning", text, "Keep events for longer: cluster retention list")


def _group_findings(
    connection: apsw.Connection,
    group: dict[str, Any],
    retained_patterns: list[str],
    count_backlog: CountBacklog,
    now_ms: int,
) -> Iterator[Finding]:
    is_paused = group["paused"] or group["held"]
    has_consumer = group["members"] or sleeping.status(connection, group["name"]) is not None
    if not retained_patterns and (is_paused or not has_consumer):
        return  # paused on purpose, or its members may return
    waiting = count_backlog(group["name"])
    age = age_s(connection, waiting.oldest, now_ms)
    if not waiting.events or (not retained_patterns and age < STALLED_AFTER_S):
        return
    name = group["name"]
    handler = handler_of(name)
    subject = f"handler {handler}" if handler else f"group {name}"
    text = f"{subject}: {waiting.events} events wait, the oldest for {format_seconds(age)}"
    if not group["members"]:
        text += ", and it has no consumer"
    elif is_paused:
        text += ", and it is paused"
    if retained_patterns:
        text += f"; retention of {', '.join(retained_patterns)} waits for it"
    if handler:
        remedy = f"cluster hook info {handler}"
    elif group["members"]:
        remedy = f"cluster group describe {name}"
    else:
        remedy = f"Start its members, or delete it: cluster group delete {name}"
    yield Finding("groups", "warning", text, remedy)
