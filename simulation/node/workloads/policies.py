"""Handlers with shaping and failure policies, all reading the same events.

`policy_checks.py` compares the recorded calls and the log with each handler's policy.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, Final

import trio

from hooks import effects
from hooks.configuration.definition import group_name
from hooks.registry import GiveUp, HookContext, Registry, hook
from pubsub import groups
from pubsub.consumer_groups.assignment import partition_of
from pubsub.events import Event
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import SELECTOR, add_labels
from simulation.node.workloads.policy_checks import DONE, PARTITIONS, TOPIC, Call, HandlerCheck

if TYPE_CHECKING:
    from cluster.client import Client

NUMBER: Final = 1_500
POLICIES: Final[dict[str, dict[str, Any]]] = {
    "debounced": {"debounce_ms": 300, "debounce_ms_max": 900},
    "throttled": {"throttle_ms": 400},
    "batched": {"batch_max": 3, "batch_wait_ms": 200},
    "strict": {"retry_count": 2, "timeout_ms": 300, "concurrency": 2},
    "skipping": {
        "retry_count": 1, "on_failure": "skip", "after": "strict", "filter": "json.number > 1",
        "rate_limit_per_key": "3/s",
    },
    "blocking": {
        "retry_count": 0, "on_failure": "block", "scope": "selector", "selector": SELECTOR,
    },
}  # fmt: skip
COMMON: Final = {"start": "earliest", "partitions": PARTITIONS, "retry_count": 10}
PLANS: Final = ("succeed", "succeed", "succeed", "fail once", "fail", "give up", "hang")


class Policies(ClientsWorkload):
    """One publisher, and each handler of `POLICIES` on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, BurstPublisher, [NUMBER])
        self._calls: dict[str, list[Call]] = {name: [] for name in POLICIES}

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        add_labels(machine)
        for name, policy in POLICIES.items():
            options: Any = {**COMMON, **policy}
            registry.add(hook(TOPIC, name=name, **options)(self._handler(machine, name)))

    def _handler(self, machine: Machine, name: str) -> Callable[..., Any]:
        async def handle(context: HookContext) -> list[effects.Effect]:
            assert machine.node is not None, "it runs this handler"
            now_s, calls = self.world.time_s(), self._calls[name]
            running = sum(c.context.clients is context.clients and not c.ended_s for c in calls)
            decided_s = now_s - self.world.site.scheduler.stalled_s(machine.name)
            revision = machine.node.machine.revision
            calls.append(call := Call(context, machine.labels, revision, running, decided_s, now_s))
            try:
                call.outcome = await self._work(context, POLICIES[name])
            finally:
                call.ended_s = self.world.time_s()
            if call.outcome != "succeeded":
                raise GiveUp("gave up") if call.outcome == "gave up" else ValueError("failed")
            return [
                effects.publish(f"{DONE}{name}", str(event.revision), key=event.key)
                for event in context.events
            ]

        return handle

    async def _work(self, context: HookContext, policy: dict[str, Any]) -> str:
        """Follow the plans of the events. Only handlers with few retries fail more than once."""
        await trio.sleep(self.random.random() * 0.06)
        plans = {json.loads(event.payload)["plan"] for event in context.events}
        if plans == {"hang"} and "timeout_ms" in policy:
            await trio.sleep(policy["timeout_ms"] / 1000)
            await trio.sleep(0.05)
            return "outlasted its timeout"
        if "retry_count" in policy and context.attempt <= policy["retry_count"] + 2:
            if "give up" in plans:
                return "gave up"
            if "fail" in plans:
                return "failed"
        return "failed" if "fail once" in plans and context.attempt == 1 else "succeeded"

    def is_done(self) -> bool:
        """Return whether every handler has completed every event."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        events = (event for event in self.world.archive.events if event.topic == TOPIC)
        positions = [(partition_of(e.key or "", PARTITIONS), e.revision) for e in events]
        return all(
            groups.is_completed(node.machine.connection, group_name(name), partition, revision)
            for name in POLICIES
            for partition, revision in positions
        )

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        for name, policy in POLICIES.items():
            HandlerCheck(name, {**COMMON, **policy}, self._calls, self.world.archive).run()


class BurstPublisher(RoundsClient[Policies]):
    """Publishes single events, and bursts that exceed batches, rates and concurrency."""

    ROUNDS = 8

    async def play_round(self, client: Client) -> None:
        """See `RoundsClient`."""
        random, keys = self.random, self.random.choice(("a", "b", "aaaaa", "abcdef"))
        payloads = ({"plan": random.choice(PLANS), "number": random.randrange(9)} for _ in keys)
        events = [
            effects.publish(TOPIC, json.dumps(payload), key=key)
            for key, payload in zip(keys, payloads, strict=True)
        ]
        await self.send(client, "txn", [], effects.items(events), [])

    async def finish(self, client: Client) -> bool:
        """See `RoundsClient`."""
        return True
