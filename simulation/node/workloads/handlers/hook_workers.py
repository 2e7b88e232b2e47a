"""One handler in several workers, which are drained, killed, paused and cut off.

Each write leaves one effect, in order per key, and attempts at one key never overlap.

A *worker* is a program outside the cluster that attaches to a node to run hooks. It *drains* when
it takes no new attempts and finishes those that it has. The handler follows the writes of all other
workloads, and publishes each one's revision as its effect.
"""

from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    check_key_order,
    check_once,
    have_completed_writes,
)
from simulation.node.workloads.handlers.worker_hosts import WorkerHost
from simulation.violation import Violation
from tremula import effects
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Outcome, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

NUMBERS: Final = range(2_710, 2_713)  # each client number identifies a simulated host
NAME: Final = "in_workers"
EFFECT_TOPIC: Final = f"done.{NAME}"
HOOK: Final = {"name": NAME, "pattern": WRITES, "start": "earliest", "partitions": 4}
SLOW_S: Final = 1.0  # so that attempts are running when a session ends


class HookWorkers(Workload):
    """Runs the workers, and checks their attempts and effects."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.running: defaultdict[str, list[SlowWorker]] = defaultdict(list)  # by key
        self.tokens: dict[str, int] = {}  # the last one of each key
        self.tasks = [each.run for each in self.create(SlowWorker, NUMBERS)]

    def is_done(self) -> bool:
        return have_completed_writes(self.world.any_node(), [f"hook.{NAME}"])

    def check(self, events: Sequence[Event]) -> None:
        key_of = {event.revision: event.key for event in events if event.topic == WRITES}
        done = [int(event.payload) for event in events if event.topic == EFFECT_TOPIC]
        check_once(NAME, done, key_of)
        check_key_order(NAME, ((key_of[revision], revision) for revision in done))


class SlowWorker(WorkerHost[HookWorkers]):
    """Its attempts hang during its faults, so that only its session or its lease can end them."""

    HOOKS = (HOOK,)
    CALM_S_MAX = 4.0

    async def handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        """See `WorkerHost`."""
        if delivery.triggered:  # by another workload, not by a write
            return DONE
        running = self.workload.running[delivery.order_key]
        # A paused worker runs no code, and must stop its attempt as soon as it continues.
        if not all(each.is_paused for each in running):
            raise Violation(f"{NAME}: event {delivery.revision} overlapped another of its key")
        if request.token < self.workload.tokens.get(delivery.order_key, 0):
            raise Violation(f"{NAME}: event {delivery.revision} has a lower token than its key had")
        self.workload.tokens[delivery.order_key] = request.token
        running.append(self)
        try:
            await trio.sleep(0 if self.workload.stopping else self.random.random() * SLOW_S)
            if trio.current_time() < self.recovers_s:
                await trio.sleep_until(self.recovers_s)
        finally:
            running.remove(self)
        return Succeeded((effects.publish(EFFECT_TOPIC, str(delivery.revision)),))
