"""What `cluster doctor` should say of consumer groups, those of handlers included: who does not get
on, and whom retention waits for. The leader says it, so that it is said once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from cluster.findings import Finding, in_words
from cluster.machine.machine import Machine
from cluster.node.metrics.groups import GROUPS_SHOWN_MAX, age_s
from cluster.storage.backlogs import Ask, OpenIndex, counting, of_group
from hooks.configuration.definition import handler_of
from pubsub import groups, retention

WAITS_S_MAX = 30
"""An event that waits for longer, with somebody there to handle it, is a sign of trouble."""
TOLD_MS = 86_400_000
"""Losses are no news after that; `cluster group describe` goes on naming them."""


class GroupFindings:
    """A check of the node: looks at the first groups by name, and at those that hold events."""

    def __init__(
        self,
        machine: Callable[[], Machine],
        open_index: OpenIndex,
        stamps: Callable[[], tuple[int, int] | None],
    ) -> None:
        """`stamps` are those of a leader's clocks (cluster/node/clocks.py)."""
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
        with counting(connection, self._open_index) as ask:
            for name in names:
                described = groups.describe(connection, name, slowest_only=True)
                if described is not None:
                    yield from _one(machine, described, held.get(name, []), ask, now_ms)
                    yield from _lost(described, stamps[0])


def _lost(group: dict[str, Any], steady_ms: int) -> Iterator[Finding]:
    """Retention took events that the group had not read: said for a day."""
    if group["lost"] and steady_ms < group["lost_steady_ms"] + TOLD_MS:
        ago = in_words((steady_ms - group["lost_steady_ms"]) / 1000)
        text = f"{group['name']}: retention took {group['lost']} events unread, the last {ago} ago"
        yield Finding("groups", "warning", text, "Keep events for longer: cluster retention list")


def _one(
    machine: Machine, group: dict[str, Any], holds: list[str], ask: Ask, now_ms: int
) -> Iterator[Finding]:
    stands_still = group["paused"] or group["held"]
    if not holds and (stands_still or not group["members"]):
        return  # somebody wanted it so, or will be back
    waiting = of_group(ask, group)
    age = age_s(machine, waiting.oldest, now_ms)
    if not waiting.events or (not holds and age < WAITS_S_MAX):
        return
    name = group["name"]
    handler = handler_of(name)
    who = f"handler {handler}" if handler else f"group {name}"
    text = f"{who}: {waiting.events} events wait, the oldest for {in_words(age)}"
    if not group["members"]:
        text += ", and nobody reads them"
    elif stands_still:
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
