"""Handlers with shaping and failure policies, all reading the same events.

`policy_checks.py` compares the recorded calls and the log with each handler's policy.
`policy_timing.py` checks the probe, which follows when the cluster is healthy again.

*Shaping* is debouncing, throttling, batching and rate limits. Each event's payload has a *plan*,
which says whether the handlers succeed, fail or hang. The *probe* is a series of events after the
faults, for which upper bounds on waiting can be checked.
"""

import json
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

import trio

from hooks.configuration.definition import group_name
from pubsub import group_reads
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import SELECTOR, add_labels, is_selector_unmatched
from simulation.node.workloads.handlers.policy_checks import (
    DONE,
    PARTITIONS,
    TOPIC,
    HandlerCheck,
    ObservedAttempt,
    seconds_of,
)
from simulation.node.workloads.handlers.policy_timing import ProbeCheck
from simulation.node.workloads.health import Health, wait_until
from tremula import effects
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.api.exceptions import GiveUp
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 1_500  # each client number identifies a simulated host
POLICIES: Final[dict[str, dict[str, Any]]] = {
    "debounced": {"debounce": "300ms", "debounce_max": "900ms"},
    "throttled": {"throttle": "400ms"},
    "batched": {"batch_max": 3, "batch_wait": "200ms"},
    "strict": {"max_attempts": 3, "timeout": "300ms", "concurrency": 2},
    "skipping": {
        "max_attempts": 2, "on_failure": "skip", "after": "strict", "filter": "json.number > 1",
        "rate_per_key": "3/s",
    },
    "blocking": {
        "max_attempts": 1, "on_failure": "block", "scope": "selector", "selector": SELECTOR,
    },
    "limited": {"rate": "4/s"},
    "casual": {"priority": 900, "scope": "leader", "filter": "json.number > 8"},
    "urgent": {"priority": 1, "scope": "leader", "filter": "json.number > 8"},
}  # fmt: skip
COMMON: Final = {"start": "earliest", "partitions": PARTITIONS, "max_attempts": 11}
PLANS: Final = ("succeed", "succeed", "succeed", "fail once", "fail", "give up", "hang")
PROBE_PLANS: Final = ("fail", *["succeed"] * 6)
PROBE_EVERY_S: Final = 0.2  # within `debounce`, so that `debounce_max` ends the wait
PROBE_NUMBER: Final = 9  # only the probe's events pass the filters of the last two handlers


class Policies(ClientsWorkload):
    """One publisher, and each handler of `POLICIES` on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, BurstPublisher, [NUMBER])
        self._calls: dict[str, list[ObservedAttempt]] = {name: [] for name in POLICIES}
        self.health = Health(world)
        self.probe: list[int] = []  # its revisions, if the cluster stayed healthy
        self.tasks += [self.health.run]

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        add_labels(machine)
        for name, policy in POLICIES.items():
            options: Any = {**COMMON, **policy}
            registry.add(hook(TOPIC, name=name, **options)(self._handler(machine, name)))

    def _handler(self, machine: Machine, name: str) -> Callable[..., Any]:
        """Return a handler that records its calls, and publishes each revision that it handles."""

        async def handle(context: HookContext) -> list[effects.Effect]:
            assert machine.node is not None, "it runs this handler"
            now_s, calls = self.world.time_s(), self._calls[name]
            # Calls with the same `clients` object run in the same hook service.
            running = sum(c.context.clients is context.clients and not c.ended_s for c in calls)
            # The node may have been stalled between deciding on this call and starting it.
            decided_s = now_s - self.world.site.scheduler.stalled_s(machine.name)
            revision = machine.node.machine.revision
            number = sum(map(len, self._calls.values()))
            call = ObservedAttempt(
                number,
                context,
                labels=machine.labels,
                applied=revision,
                running=running,
                decided_s=decided_s,
                began_s=now_s,
            )
            calls.append(call)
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
        if plans == {"hang"} and "timeout" in policy:
            await trio.sleep(seconds_of(policy, "timeout"))
            await trio.sleep(0.05)
            return "outlasted its timeout"
        if "max_attempts" in policy and context.attempt <= policy["max_attempts"] + 1:
            if "give up" in plans:
                return "gave up"
            if "fail" in plans:
                return "failed"
        return "failed" if "fail once" in plans and context.attempt == 1 else "succeeded"

    def is_done(self) -> bool:
        """See `Workload`."""
        return super().is_done() and self.is_caught_up()

    def runnable(self) -> list[str]:
        """Return the handlers that some member may run."""
        if is_selector_unmatched(self.world):
            return [name for name, policy in POLICIES.items() if "selector" not in policy]
        return list(POLICIES)

    def is_caught_up(self) -> bool:
        """Return whether every runnable handler has completed every event."""
        node = self.world.any_node()
        if node is None:
            return False
        events = (event for event in self.world.archive.events if event.topic == TOPIC)
        positions = [(e.key or "", e.revision) for e in events]
        return all(
            group_reads.is_completed(node.machine.connection, group_name(name), key, revision)
            for name in self.runnable()
            for key, revision in positions
        )

    def check(self, events: Sequence[Event]) -> None:
        """Check each handler's calls against its policy, and then the timing of the probe."""
        for name in POLICIES:
            self.check_of(name).run(must_finish=name in self.runnable())
        probe = ProbeCheck(self._calls, self.probe, self.world.archive.seen_s)
        for name, policy in POLICIES.items():
            probe.check_waits(name, policy)
        probe.check_priority("urgent", "casual")

    def check_of(self, name: str) -> HandlerCheck:
        """Return the checks of one handler, for the log as it is now."""
        return HandlerCheck(name, {**COMMON, **POLICIES[name]}, self._calls, self.world.archive)


class BurstPublisher(RoundsClient[Policies]):
    """Publishes single events, and bursts that exceed batches, rates and concurrency."""

    ROUNDS = 8

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        random, keys = self.random, self.random.choice(("a", "b", "aaaaa", "abcdef"))
        payloads = ({"plan": random.choice(PLANS), "number": random.randrange(9)} for _ in keys)
        events = [
            effects.publish(TOPIC, json.dumps(payload), key=key)
            for key, payload in zip(keys, payloads, strict=True)
        ]
        if result := (await self.send(client, "txn", [], effects.items(events), [])).result:
            self.world.site.nursery.start_soon(self._wait_elsewhere, random.choice(result[1]))

    async def finish(self, client: TrioClient) -> bool:
        """Publish the probe. Return False if it must be repeated."""
        workload = self.workload
        await workload.health.wait()
        await wait_until(workload.is_caught_up)
        workload.check(self.world.archive.events)  # a run that has failed needs no probe
        began_s, revisions = trio.current_time(), list[int]()
        await self._publish_probe(client, "succeed", revisions)
        if not revisions or not await self._wait_handled(client, workload.runnable(), revisions[0]):
            return False
        for plan in PROBE_PLANS:
            next_s = trio.current_time() + PROBE_EVERY_S
            await self._publish_probe(client, plan, revisions)
            await trio.sleep_until(next_s)
        await wait_until(workload.is_caught_up)
        if len(revisions) > len(PROBE_PLANS) and workload.health.since_s <= began_s:
            workload.probe = revisions
        return True

    async def _publish_probe(self, client: TrioClient, plan: str, revisions: list[int]) -> None:
        payload = json.dumps({"plan": plan, "number": PROBE_NUMBER})
        response = await self.call(f"probe {plan}", client.publish(TOPIC, payload, key="a"))
        if response.is_ok:
            revisions.append(response.result)

    async def _wait_elsewhere(self, revision: int) -> None:
        """Wait for some handlers on a new connection, whose node may lag."""
        async with self.world.open_client(self.number, self.random) as client:
            await self._wait_handled(client, self.random.sample(list(POLICIES), 3), revision)

    async def _wait_handled(self, client: TrioClient, names: list[str], revision: int) -> bool:
        """Check the results of `wait_handled`, and return whether all of them arrived."""
        pending = list(names)

        async def wait(name: str) -> None:
            request = client.wait_handled(name, revision)
            if handled := (await self.call(f"wait for {name} at {revision}", request)).result:
                self.workload.check_of(name).check_handled(handled)
                pending.remove(name)

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(wait, name)
        return not pending
