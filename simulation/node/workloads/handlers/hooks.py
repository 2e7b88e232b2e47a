"""One handler with effects, on every node.

Each event of its pattern is handled at least once, in order per key, by one node at a time. Its
effect and its execution report are in the log exactly once.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from random import Random

import trio

from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    check_key_order,
    check_once,
    have_completed_writes,
    work,
)
from simulation.violation import Violation
from tremula import effects
from tremula.effects import Effect
from tremula.events.event import Event, ExecutedData
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NAME = "recorder"
GROUP = f"hook.{NAME}"
EFFECT_TOPIC = "handled"
EXECUTED = "hooks.hook.executed"
DURATION_S = 0.05
FAILURE_PROBABILITY = 0.1

HARMLESS_FAULTS = frozenset(("reload", "transfer"))
"""Faults that never cause an event to be handled again."""

AWAKENS_S = 0.1
"""A node that was frozen notices within this time that it no longer owns its attempts."""


class Handlers(Workload):
    """Records the handler's calls on all nodes, and checks them."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.ended: list[tuple[str, int]] = []  # (key, revision), in order of completion
        self.overlaps = 0
        self._running: defaultdict[str, list[Machine]] = defaultdict(list)  # by key
        super().__init__(world, random)

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the handler. It records nothing once its node is dead."""

        @hook(
            WRITES,
            name=NAME,
            start="earliest",
            max_attempts=11,
            timeout="2s",
            report_executions=True,
        )
        async def handler(context: HookContext) -> list[Effect]:
            life, key = machine.start_count, context.key or ""
            running = self._running[key]
            now_s = trio.current_time()
            # A frozen node cannot stop its attempt when the lease expires.
            self.overlaps += any(now_s > m.frozen_until_s + AWAKENS_S for m in running)
            running.append(machine)
            try:
                await work(self.random, DURATION_S, FAILURE_PROBABILITY)
                if machine.is_connected and machine.start_count == life:
                    self.ended.append((key, context.revision))
            finally:
                running.remove(machine)
            return [effects.publish(EFFECT_TOPIC, str(context.revision), key=key)]

        registry.add(handler)

    @property
    def _has_only_harmless_faults(self) -> bool:
        """Whether the run's faults are harmless: no node is lost, replaced or cut off."""
        options = self.world.options
        faults = {*options.faults, *options.lasting_faults}
        return faults <= HARMLESS_FAULTS and not options.membership_rate

    def is_done(self) -> bool:
        return have_completed_writes(self.world.any_node(), [GROUP])

    def check(self, events: Sequence[Event]) -> None:
        """Compare the recorded calls with the log."""
        wanted = {event.revision for event in events if event.topic == WRITES}
        seen = {revision for _, revision in self.ended}
        if missing := wanted - seen:
            raise Violation(f"never handled: revisions {sorted(missing)[:10]}")
        if self._has_only_harmless_faults and len(seen) != len(self.ended):
            twice = [r for (_, r), times in Counter(self.ended).items() if times > 1]
            raise Violation(f"handled again though no node failed: revisions {twice[:10]}")
        if self.overlaps:
            raise Violation(f"{self.overlaps} times two attempts at one key ran at once")
        check_key_order(NAME, dict.fromkeys(self.ended))
        done = Counter(int(e.payload) for e in events if e.topic == EFFECT_TOPIC)
        check_once(NAME, list(done.elements()), wanted)
        reported = Counter(
            int(e.data[ExecutedData.REVISION]) for e in events if e.topic == EXECUTED
        )
        if reported != done:
            differing = sorted(r for r in reported | done if reported[r] != done[r])
            raise Violation(f"not exactly one execution report for: {differing[:10]}")
