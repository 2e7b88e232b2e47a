"""One handler with scope `node`, and one with scope `leader`.

Every final member has handled every write, with exactly one effect if it was a member throughout.
The leader's handler leaves one effect for each write, in order per key.

A handler with scope `node` gets each event on every node. One with scope `leader` runs only on the
Raft leader.
"""

from collections import defaultdict
from collections.abc import Sequence

from hooks.configuration.definition import group_name
from simulation.node.machine import Machine
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    check_key_order,
    check_once,
    have_completed_writes,
    work,
)
from tremula import effects
from tremula.effects import Effect
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NODE_HANDLER = "everywhere"
LEADER_HANDLER = "leading"
DURATION_S = 0.03
FAILURE_PROBABILITY = 0.05


class Scopes(Workload):
    """Checks the effects that the handlers of all nodes left in the log."""

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register both handlers."""

        @hook(WRITES, name=NODE_HANDLER, scope="node", start="earliest", max_attempts=11)
        async def everywhere(context: HookContext) -> list[Effect]:
            await work(self.random, DURATION_S, FAILURE_PROBABILITY)
            return [effects.publish(f"done.{NODE_HANDLER}", f"{machine.name} {context.revision}")]

        @hook(WRITES, name=LEADER_HANDLER, scope="leader", start="earliest", max_attempts=11)
        async def leading(context: HookContext) -> list[Effect]:
            if context.triggered:  # by another workload, not by a write
                return []
            await work(self.random, DURATION_S, FAILURE_PROBABILITY)
            return [
                effects.publish(f"done.{LEADER_HANDLER}", str(context.revision), key=context.key)
            ]

        registry.add(everywhere)
        registry.add(leading)

    def is_done(self) -> bool:
        names = [group_name(NODE_HANDLER, machine.name) for machine in self.world.members()]
        return have_completed_writes(self.world.any_node(), [group_name(LEADER_HANDLER), *names])

    def check(self, events: Sequence[Event]) -> None:
        """Compare the effects with the writes."""
        key_of = {event.revision: event.key for event in events if event.topic == WRITES}
        led = [int(e.payload) for e in events if e.topic == f"done.{LEADER_HANDLER}"]
        check_once(LEADER_HANDLER, led, key_of)
        check_key_order(LEADER_HANDLER, ((key_of[revision], revision) for revision in led))
        done: dict[str, list[int]] = defaultdict(list)
        for event in events:
            if event.topic == f"done.{NODE_HANDLER}":
                name, revision = event.payload.decode().split()
                done[name].append(int(revision))
        for machine in self.world.members():
            found = done[machine.name]
            if self.world.has_operator:  # a removed node starts over
                found = list(dict.fromkeys(found))
            check_once(f"{NODE_HANDLER} on {machine.name}", found, key_of)
