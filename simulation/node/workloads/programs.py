"""Hooks that run random programs as transactions, beside a client that writes the same keys.

The commits have a serial order (`simulation.node.models.programs`), which keeps the order of each
key. Each program commits once, and only one that gives up becomes a dead letter. After the
faults, a slow *probe* must commit while the client keeps changing the key that it reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any, Final

import apsw
import trio

from hooks.configuration.definition import group_name
from pubsub import groups
from pubsub.lookup import EventLookup
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import programs
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import check_key_order, check_once
from simulation.violation import Violation
from tremula import effects
from tremula.client import Client
from tremula.events import decoded, sources
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 6_100
HANDLERS: Final[dict[str, dict[str, Any]]] = {
    "single": {"partitions": 4},
    "in_batches": {"partitions": 2, "batch_max": 4},
}
BURST: Final = 12
WRITES: Final = 4  # by the client, while the programs of a burst run
WRITE_PAUSE_S: Final = 0.05
SLOW_PROBABILITY: Final = 0.1
SLOW_S: Final = 0.1
PROBE: Final = "probe"  # its event key
PROBE_RUNS_MAX: Final = 25  # it takes about five, unless nodes are still recovering


class Programs(ClientsWorkload):
    """One client, and the handlers on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Writer, [NUMBER])
        self.probe_runs = 0

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        for name, options in HANDLERS.items():

            @hook(programs.TOPICS + name, name=name, start="earliest", retry_count=10, **options)
            async def handle(context: HookContext) -> list[effects.Effect]:
                returned = await programs.run(context.events, context)
                self.probe_runs += context.key == PROBE
                if context.key == PROBE or self.random.random() < SLOW_PROBABILITY:
                    await trio.sleep(SLOW_S)
                return returned

            registry.add(handle)

    def is_done(self) -> bool:
        """See `Workload`."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        return all(
            groups.is_completed(node.machine.connection, group_name(name), e.key or "", e.revision)
            for e in reversed(self.world.archive.events)
            if (name := e.topic.removeprefix(programs.TOPICS)) in HANDLERS
        )

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        committed = programs.check_serial_order([*map(decoded.Event._make, events)])
        connection = self.world.final_node().machine.connection
        for name in HANDLERS:
            topic = programs.TOPICS + name
            done = [(event.key, event.revision) for event in committed if event.topic == topic]
            check_key_order(name, done)
            sent = [event for event in events if event.topic == topic]
            letters = groups.dead_letters(connection, group_name(name), 0, len(sent))
            dead = {letter["revision"]: letter["error"] for letter in letters}
            for event in sent:
                if event.revision in dead and not programs.gives_up(event):
                    raise Violation(f"{name}: a needless dead letter: {dead[event.revision]}")
            check_once(name, [*dead, *(each for _, each in done)], (e.revision for e in sent))
            _check_sources(connection, name, {event.revision for event in sent}, events)


def _check_sources(
    connection: apsw.Connection, handler: str, handled: set[int], events: Sequence[Event]
) -> None:
    """Every retained effect names the handler that returned it."""
    caused = [each.revision for each in events if each.causation_id in handled and each.hops]
    for revision, meta in EventLookup().metas_at(connection, caused).items():
        if sources.in_meta(meta) != sources.of_hook(handler):
            raise Violation(f"{handler}: event {revision} has the source {sources.in_meta(meta)}")


class Writer(RoundsClient[Programs]):
    """Publishes bursts of programs, and writes their keys."""

    ROUNDS = 5
    _probe: int | None = None  # its revision

    async def play_round(self, client: Client) -> None:
        """See `RoundsClient`."""
        random = self.random
        keys = random.choice(("k", "kl", "klmnop"))
        events = [
            effects.publish(
                programs.TOPICS + random.choice(list(HANDLERS)), program, key=random.choice(keys)
            )
            for program in programs.generate(random, BURST)
        ]
        await self.send(client, "txn", [], effects.items(events), [])
        for _ in range(WRITES):
            await trio.sleep(random.random() * WRITE_PAUSE_S)
            key, number = random.choice(programs.KEYS), random.randrange(100)
            writes = effects.put(key, number), effects.increment(key, number), effects.delete(key)
            await self.send(client, "txn", [], effects.items([random.choice(writes)]), [])

    async def finish(self, client: Client) -> bool:
        """Publish the probe, and keep changing its key until it has committed."""
        key, name = programs.KEYS[0], "single"
        if self._probe is None:
            event = effects.publish(programs.TOPICS + name, [["read", key]], key=PROBE)
            self._probe = (await self.send(client, event.name, *event.arguments)).result
        while self._probe is not None and (node := self.world.any_node()) is not None:
            if groups.is_completed(node.machine.connection, group_name(name), PROBE, self._probe):
                return True
            if self.workload.probe_runs > PROBE_RUNS_MAX:
                raise Violation(f"a writer starves the transaction of event {self._probe}")
            await self.send(client, "increment", key, 1)
            await trio.sleep(WRITE_PAUSE_S)
        return False
