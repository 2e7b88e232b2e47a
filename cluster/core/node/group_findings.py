"""`cluster doctor` findings for consumer groups, including those of handlers: stalled groups, and
groups that hold back retention. Only the leader reports them, to avoid duplicates."""

from collections.abc import Iterator
from itertools import chain
from typing import Any

import apsw

from cluster.core.machine import full_log
from cluster.core.node.metrics.groups import GROUPS_SHOWN_MAX, age_s, furthest_behind
from cluster.core.server.backlogs import CountBacklog, OpenIndex, backlog_counter
from cluster.core.system.findings import Finding, format_seconds
from hooks.configuration.definition import handler_of
from hooks.replicated.handler_groups import stops_writers
from pubsub import cap_sweep, group_reads, log, retention, retention_rules
from pubsub.consumer_groups import losses, sleeping
from pubsub.group_state import group_settings
from pubsub.group_state.group_tables import load_group

STALLED_AFTER_S = 30
"""Warn if an event waits longer than this although the group has members."""
LOSS_REPORTED_MS = 86_400_000
"""How long the lost events of an unprotected consumer group are reported. Others are until they are
dismissed."""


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
    losers = losses.losers(connection, GROUPS_SHOWN_MAX)
    with backlog_counter(connection, open_index) as count_backlog:
        for name in dict.fromkeys(chain(*first, losers)):
            described = group_reads.describe(connection, name, slowest_only=True)
            if described is not None:
                found += _group_findings(
                    connection, described, patterns_by_group.get(name, []), count_backlog, now_ms
                )
                found += _lost_event_findings(connection, described, steady_ms)
        found += _cap_findings(connection, count_backlog)
    return found


def _cap_findings(connection: apsw.Connection, count_backlog: CountBacklog) -> Iterator[Finding]:
    """Report the readers whose events fill the log, and warn from half of its cap."""
    full_for = dict.fromkeys(group for group, _ in cap_sweep.full_for(connection))
    for group in full_for:
        yield Finding(
            "groups", "problem", f"writes are refused, because {full_log.describe(group)}"
        )
    cap = next((rule for rule in retention_rules.load(connection) if rule.is_cap), None)
    if cap is None or not cap.is_filled_by(2 * cap.events, 2 * cap.bytes):
        return
    for _, group, _ in retention_rules.protected_groups(connection)[:GROUPS_SHOWN_MAX]:
        waiting = count_backlog(group)
        oldest = log.event_at(connection, waiting.oldest) if waiting.oldest else None
        if oldest is None or group in full_for:
            continue
        size_bytes = waiting.events * max(oldest.size_bytes, cap.bytes // cap.events)
        if cap.is_filled_by(2 * waiting.events, 2 * size_bytes):
            outcome = "it loses the oldest"
            if stops_writers(connection, group):
                outcome = "further ones are refused"
            text = f"{group}: its {waiting.events} waiting events fill over half of the log's cap"
            remedy = "Let it catch up, or raise the limit: cluster retention cap"
            yield Finding("groups", "warning", f"{text}, at which {outcome}", remedy)


def stalled_ms(
    connection: apsw.Connection, count_backlog: CountBacklog, now_ms: int, group: str
) -> int:
    """Return how long the oldest event of a stalled group has waited, or else 0."""
    waiting = count_backlog(group)
    age = age_s(connection, waiting.oldest, now_ms)
    return round(age * 1000) if waiting.events and age >= STALLED_AFTER_S else 0


def _lost_event_findings(
    connection: apsw.Connection, group: dict[str, Any], steady_ms: int
) -> Iterator[Finding]:
    """Report that retention deleted events that the group had not read."""
    name = group["name"]
    row = load_group(connection, name) if group["lost"] else None
    if row is None or not (lost := losses.undismissed(connection, row.id)):
        return
    ago_ms = steady_ms - group["lost_steady_ms"]
    ago = format_seconds(ago_ms / 1000)
    text = f"{name}: retention deleted {lost} unread events, most recently {ago} ago"
    if handler_of(name) or group_settings.load(connection, row.id).protected:
        remedy = f"Repair what they would have done, and then: cluster group dismiss {name}"
        yield Finding("groups", "problem", text, remedy)
    elif ago_ms < LOSS_REPORTED_MS:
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
        remedy = f"Start its members, or delete it: cluster group delete {name} --force"
    yield Finding("groups", "warning", text, remedy)
