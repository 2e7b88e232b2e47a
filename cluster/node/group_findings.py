"""`cluster doctor` findings for consumer groups, including those of handlers: stalled groups, and
groups that hold back retention. Only the leader reports them, to avoid duplicates."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from cluster.findings import Finding, format_seconds
from cluster.machine.machine import Machine
from cluster.node.metrics.groups import GROUPS_SHOWN_MAX, age_s
from cluster.storage.backlogs import Ask, OpenIndex, counting, of_group
from hooks.configuration.definition import handler_of
from pubsub import groups, retention

WAITS_S_MAX = 30
"""Warn if an event waits longer than this although the group has members."""
LOSS_REPORTED_MS = 86_400_000
"""How long lost events are reported. `cluster group describe` still shows them afterwards."""


class GroupFindings:
    """A node check of the first groups by name, and of those that hold back retention."""

    def __init__(
        self,
        machine: Callable[[], Machine],
        open_index: OpenIndex,
        stamps: Callable[[], tuple[int, int] | None],
    ) -> None:
        """`stamps` returns the leader's clocks (cluster/node/clocks.py), or None on a follower."""
        self._machine = machine
        self._open_index = open_index
        self._stamps = stamps

    def __call__(self) -> Iterator[Finding]:
        stamps = self._stamps()
        if stamps is None:
            return
        machine = self._machine()
        connection, now_ms = machine.connection, machine.shown_at(stamps[0])
        held: dict[str, list[str]] = {}
        for pattern, group in retention.held_back(connection, stamps[0]):
            held.setdefault(group, []).append(pattern)
        names = dict.fromkeys([*held, *groups.names(connection)[:GROUPS_SHOWN_MAX]])
        with counting(connection, self._open_index) as count_backlog:
            for name in names:
                described = groups.describe(connection, name, slowest_only=True)
                if described is not None:
                    yield from _one(machine, described, held.get(name, []), count_backlog, now_ms)
                    yield from _lost(described, stamps[0])


def _lost(group: dict[str, Any], steady_ms: int) -> Iterator[Finding]:
    """Report for a day that retention deleted events that the group had not read."""
    if group["lost"] and steady_ms < group["lost_steady_ms"] + LOSS_REPORTED_MS:
        ago = format_seconds((steady_ms - group["lost_steady_ms"]) / 1000)
        text = f"{group['name']}: retention took {group['lost']} events unread, the last {ago} ago"
        yield Finding("groups", "warning", text, "Keep events for longer: cluster retention list")


def _one(
    machine: Machine, group: dict[str, Any], holds: list[str], count_backlog: Ask, now_ms: int
) -> Iterator[Finding]:
    is_paused = group["paused"] or group["held"]
    if not holds and (is_paused or not group["members"]):
        return  # paused on purpose, or its members may return
    waiting = of_group(count_backlog, group)
    age = age_s(machine, waiting.oldest, now_ms)
    if not waiting.events or (not holds and age < WAITS_S_MAX):
        return
    name = group["name"]
    handler = handler_of(name)
    subject = f"handler {handler}" if handler else f"group {name}"
    text = f"{subject}: {waiting.events} events wait, the oldest for {format_seconds(age)}"
    if not group["members"]:
        text += ", and it has no consumer"
    elif is_paused:
        text += ", and it is paused"
    if holds:
        text += f"; retention of {', '.join(holds)} waits for it"
    if handler:
        remedy = f"cluster hook info {handler}"
    elif group["members"]:
        remedy = f"cluster group describe {name}"
    else:
        remedy = f"Start its members, or let go of it: cluster group delete {name}"
    yield Finding("groups", "warning", text, remedy)
