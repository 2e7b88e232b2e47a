"""Pairs of failures in the simulator, beside all kinds of events, `after` and a plain worker."""

from collections import defaultdict
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

from pubsub.group_reads import dead_letters
from simulation.node.hook_worker import HookWorker, PlainHookWorker
from tests.hooks.execution.handovers.workplace import Workplace
from tests.hooks.workers.teams import Teams, simulated
from tremula import effects
from tremula.runtime.api import store
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Postponed, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest

KINDS = ("plain", "snoozes", "retries", "dies", "sets")
KEYS = [f"k{number}" for number in range(6)]


class Crossing(Workplace):
    """Each event of `h` counts itself in a transaction, and `second` runs after it."""

    def __init__(self, teams: Teams, seed: int) -> None:
        super().__init__(teams, partitions=4, overlap=seed % 4 == 3)
        self.random = Random(seed)
        self.other_hooks = [{"name": "second", "pattern": "work", "after": ["h"]}]
        self.running: defaultdict[str, int] = defaultdict(int)  # by key
        self.tried: set[int] = set()
        self.followed: set[int] = set()
        self.live: list[str] = []

    async def handle(self, host: str, request: AttemptRequest, delivery: Delivery) -> Outcome:
        revision, key = delivery.revision, delivery.order_key
        if request.handler == "second":
            assert revision in self.tried, "it has overtaken the first hook"
            self.followed.add(revision)
            return DONE
        assert self.hook["overlap"] or not self.running[key], "attempts overlap"
        self.running[key] += 1
        try:
            await trio.sleep(self.random.choice([0, 0.2, 2]))
            outcome = await self._decide(request, delivery)
        finally:
            self.running[key] -= 1
        self.tried.add(revision)
        return outcome

    async def _decide(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        kind, key = delivery.event.payload.decode(), delivery.order_key
        if kind == "dies" and not delivery.redrives:
            return Failed("redrive it", final=True)
        if kind in ("snoozes", "retries") and delivery.revision not in self.tried:
            return Postponed(2_000) if kind == "snoozes" else Failed("again", retry_in_ms=2_000)
        view: Any = store.Store(lambda: self.teams.admin, request.values or {}, is_async=True)
        counter = f"count/{KEYS.index(key) % 3}"
        view.put(counter, (await view.get(counter, int) or 0) + 1)
        returned = [effects.publish("done", f"{delivery.revision} {kind}", key=key)]
        if kind == "sets":
            returned.append(effects.publish_later("work", "timer", key=key, delay="1s", name="t"))
        return Succeeded(store.close(view, tuple(returned)))

    async def add(self, kind: type[HookWorker] = HookWorker) -> None:
        self.live.append(await self.start(self.random.choice(self.cluster.names), kind))

    def strike(self) -> None:
        host, node = self.random.choice(self.live), self.random.choice(self.cluster.names)
        worker = self.workers[host]
        ends = [worker.drain, partial(self.kill, host), partial(self.kill, host, is_silent=True)]
        others = [
            *(worker.disconnect, partial(self.cluster.freeze, node, 3)) * 2,
            partial(worker.block, 3),
            partial(self.pause, host, 3),
        ]
        fault: Any = self.random.choice([*ends, *others])
        if fault in ends:
            self.live.remove(host)
        fault()

    async def redrive(self) -> None:
        connection = self.cluster._run.machines["a"].node.machine.connection
        if dead := [each["revision"] for each in dead_letters(connection, "hook.h", 0, 100)]:
            await self.teams.admin.request("dlq.redrive", ["hook.h", dead])


@pytest.mark.full
@pytest.mark.parametrize("seed", range(12))
def test_each_event_commits_once_and_in_order(seed: int) -> None:
    """The second failure of each pair comes during the handover of the first."""

    async def scenario(teams: Teams) -> None:
        place = Crossing(teams, seed)
        random, cluster, admin = place.random, teams.cluster, teams.admin
        await place.add(HookWorker if place.hook["overlap"] else PlainHookWorker)
        sent = set()
        for kinds in zip(*(random.sample(KINDS, len(KINDS)) for _ in KEYS), strict=True):
            while len(place.live) < 3:
                await place.add()
            for key, kind in zip(KEYS, kinds, strict=True):
                sent.add(await admin.publish("work", kind, key=key))
            await place.redrive()
            for _ in range(2):
                await trio.sleep(random.choice([0.02, 0.12, 1]))
                place.strike()
        await teams.eventually(lambda: place.followed >= sent)
        await trio.sleep(4)  # a pause has ended by then
        await place.redrive()
        await teams.eventually(lambda: len(cluster.events("done")) >= len(sent) + len(KEYS))
        for key in KEYS:
            done = [e.payload.decode().split() for e in cluster.events("done") if e.key == key]
            assert done == sorted(done, key=lambda each: int(each[0]))
            assert sorted(kind for _, kind in done) == sorted([*KINDS, "timer"])
        counters: list[Any] = [await admin.get(f"count/{number}") for number in range(3)]
        assert sum(int(each.value) for each in counters) == len(sent) + len(KEYS)

    simulated(nodes=3)(scenario)()
