"""A debounced handler on every node: the newest event of a key is never the one that is lost.

Each effect is in the log once and those of a key are in the order of its events; the newest write
of each key has one. What came before it may stand for itself or be left to a later one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from hooks import effects
from hooks.configuration.definition import group_name
from hooks.effects import Effect
from hooks.registry import HookContext, Registry, hook
from pubsub.events import Event
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    are_past_writes,
    refuse_disorder,
    refuse_repeats,
    work,
)
from simulation.violation import Violation

NAME = "debounced"
EFFECT_TOPIC = "debounced"
WAITS_MS = 200
WAITS_MS_MAX = 1_000
TAKES_S = 0.05
FAILS = 0.1


class Debounced(Workload):
    """What the handlers of all nodes stand for, judged by what they left in the log."""

    def register(self, machine: Machine, registry: Registry) -> None:
        @hook(
            WRITES,
            name=NAME,
            start="earliest",
            retry_count=10,
            timeout_ms=2000,
            debounce_ms=WAITS_MS,
            debounce_ms_max=WAITS_MS_MAX,
        )
        async def handler(context: HookContext) -> list[Effect]:
            await work(self.random, TAKES_S, FAILS)
            return [effects.publish(EFFECT_TOPIC, str(context.revision), key=context.key)]

        registry.add(handler)

    def is_done(self) -> bool:
        return are_past_writes(self.world.any_node(), [group_name(NAME)])

    def check(self, events: Sequence[Event]) -> None:
        """Hold the effects against the writes."""
        newest = {event.key: event.revision for event in events if event.topic == WRITES}
        by_key: dict[str | None, list[int]] = defaultdict(list)
        for event in events:
            if event.topic == EFFECT_TOPIC:
                by_key[event.key].append(int(event.data[0]))
        for key, revision in newest.items():
            found = by_key.get(key, [0])
            if found[-1] != revision:
                raise Violation(f"debounced: the newest write of {key} is {revision}: {found[-5:]}")
            refuse_disorder(NAME, ((key, each) for each in found))
            refuse_repeats(NAME, found)
