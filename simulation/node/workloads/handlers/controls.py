"""An operator disables, pauses and skips events of a handler, some of whose effects are refused.

Each event ends in exactly one way: its effects are applied, it is skipped, or it is a dead letter
because its effects were refused.
"""

from collections import defaultdict
from collections.abc import Sequence
from random import Random

import apsw
import trio

from pubsub import group_reads
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import AppliedStep, expect
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.events.publishers import IMPOSSIBLE_REVISION
from simulation.node.workloads.handler_checks import floor_of, work
from tremula import effects
from tremula.client import TrioClient
from tremula.effects import Effect
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NUMBER = 5_200  # each client number identifies a simulated host
NAME = "controlled"
GROUP = f"hook.{NAME}"
TOPIC = "controlled.todo"
EFFECT_TOPIC = "controlled.done"
REFUSED_KEY = "refused"
KEYS = ("x", "y", "z", REFUSED_KEY)
DURATION_S = 0.2
STOPS = (("hook.disable", NAME), ("group.pause", GROUP))
STARTS = (("hook.enable", NAME), ("group.resume", GROUP))


class Controls(ClientsWorkload):
    """The handler, its operator, and a model that records the skips."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Controller, [NUMBER])
        self.models = [self]
        self._skipped: list[int] = []

    def register(self, machine: Machine, registry: Registry) -> None:
        @hook(TOPIC, name=NAME, start="earliest", max_attempts=11)
        async def handler(context: HookContext) -> list[Effect]:
            await work(self.random, DURATION_S, fails=0.05)
            done = effects.publish(EFFECT_TOPIC, str(context.revision))
            if context.key == REFUSED_KEY:
                return [done, effects.delete(NAME, expected_revision=IMPOSSIBLE_REVISION)]
            return [done]

        registry.add(handler)

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Record each committed skip. The run calls this with every operation in the log."""
        if step.name == "group.skip" and step.args[0] == GROUP and step.result is True:
            self._skipped.append(step.args[1])

    def has_caught_up(self) -> bool:
        node = self.world.any_node()
        revisions = [event.revision for event in self.world.archive.events if event.topic == TOPIC]
        return node is not None and floor_of(node, GROUP) >= max(revisions, default=0)

    def check(self, events: Sequence[Event]) -> None:
        """Check that each event has exactly the one outcome that it should have."""
        outcomes: defaultdict[int, list[str]] = defaultdict(list)
        for revision in self._skipped:
            outcomes[revision].append("skipped")
        for letter in group_reads.dead_letters(self.world.final_node().machine.connection, GROUP):
            outcomes[letter["revision"]].append("dead")
        for event in events:
            if event.topic == EFFECT_TOPIC:
                outcomes[int(event.payload)].append("applied")
        for event in (each for each in events if each.topic == TOPIC):
            expected = "dead" if event.key == REFUSED_KEY else "applied"
            if event.revision in self._skipped:
                expected = "skipped"
            expect(f"the outcomes of event {event.revision}", outcomes[event.revision], [expected])


class Controller(RoundsClient[Controls]):
    """Publishes events, and interferes while they are being handled."""

    ROUNDS = 10

    async def play_round(self, client: TrioClient) -> None:
        random = self.random
        events = [[TOPIC, key, b""] for key in random.choices(KEYS, k=random.randint(1, 5))]
        published = await self.send(client, "publish_batch", events)
        await trio.sleep(random.random() * DURATION_S)
        if published.is_ok and random.random() < 0.5:
            first, count = published.result
            await self.send(client, "group.skip", GROUP, first + random.randrange(count))
        requests = [random.choice(STOPS)] if random.random() < 0.3 else STARTS
        for request in requests:
            await self.send(client, *request)

    async def finish(self, client: TrioClient) -> bool:
        for request in STARTS:
            await self.send(client, *request)
        return self.workload.has_caught_up()
