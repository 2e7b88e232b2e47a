"""One handler in several workers, which drain, fall silent and lose their connections.

Each write leaves one effect, in order per key, and attempts at one key never overlap.

A *worker* is a program outside the cluster that attaches to a node to run hooks. It *drains* when
it takes no new attempts and finishes those that it has. The handler follows the writes of all other
workloads, and publishes each one's revision as its effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.hook_worker import HookWorker
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    check_key_order,
    check_once,
    have_completed_writes,
)
from simulation.violation import Violation
from tremula import effects
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

NUMBERS: Final = range(2_710, 2_713)  # each client number identifies a simulated host
NAME: Final = "in_workers"
EFFECT_TOPIC: Final = f"done.{NAME}"
HOOK: Final = {"name": NAME, "pattern": WRITES, "start": "earliest", "partitions": 4}
SESSION_S_MAX: Final = 4.0
SLOW_S: Final = 1.0  # so that attempts are running when a session ends


class HookWorkers(Workload):
    """Runs the workers, and checks their attempts and effects."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self._running: Counter[str] = Counter()
        self._overlaps = 0
        self.tasks = [partial(self._work, number, self.fork_random()) for number in NUMBERS]

    async def _work(self, number: int, random: Random) -> None:
        while True:
            worker = HookWorker([HOOK], self._handle)
            async with (
                self.world.open_client(number, random) as client,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(self._disturb, worker, random)
                with suppress(TremulaError):
                    await worker.run(client)
                nursery.cancel_scope.cancel()
            await trio.sleep(random.random())

    async def _disturb(self, worker: HookWorker, random: Random) -> None:
        await trio.sleep(random.random() * SESSION_S_MAX)
        if not self.stopping:
            random.choice([worker.drain, worker.fall_silent, worker.disconnect])()

    async def _handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        if delivery.triggered:  # by another workload, not by a write
            return DONE
        key = delivery.order_key
        self._overlaps += self._running[key]
        self._running[key] += 1
        try:
            await trio.sleep(0 if self.stopping else self.random.random() * SLOW_S)
        finally:
            self._running[key] -= 1
        return Succeeded((effects.publish(EFFECT_TOPIC, str(delivery.revision)),))

    def is_done(self) -> bool:
        return have_completed_writes(self.world.any_node(), [f"hook.{NAME}"])

    def check(self, events: Sequence[Event]) -> None:
        if self._overlaps:
            raise Violation(f"{NAME}: {self._overlaps} attempts overlapped another of their key")
        key_of = {event.revision: event.key for event in events if event.topic == WRITES}
        done = [int(event.data[0]) for event in events if event.topic == EFFECT_TOPIC]
        check_once(NAME, done, key_of)
        check_key_order(NAME, ((key_of[revision], revision) for revision in done))
