"""Calls pass a backlog, but never an event of their own key."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

from hooks.execution.reading.lookahead import Lookahead
from hooks.limits import HookLimits
from tests.simulation.mutants.mutant import edit
from tests.tiers import seeds
from tremula import (
    CallExpired,
    Effect,
    GiveUp,
    HookContext,
    TremulaError,
    WithEffects,
    hook,
    publish,
    send,
)
from tremula.jobs.options import JSON
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow

SMALL = {"handler_events_max": 16, "read_events_max": 8, "partition_events_max": 8}
SETS_TIMER = -1
COUNT_COMPLETIONS = "SELECT count(*) FROM group_completions"


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A few dozen events then are a backlog."""
    defaults = HookLimits.__init__.__kwdefaults__
    monkeypatch.setattr(HookLimits.__init__, "__kwdefaults__", defaults | SMALL)


class Application:
    """A hook whose payload is the duration of its attempt."""

    def __init__(self, **options: Any) -> None:
        self.started: list[tuple[str | None, int]] = []
        self.gives_up = False

        async def work(context: HookContext, seconds: float) -> Effect | None:
            self.started.append((context.key, context.revision))
            if seconds == SETS_TIMER:
                return send(work, 0, key=context.key, delay="1ms")
            if self.gives_up:
                raise GiveUp("planned")
            await trio.sleep(seconds)  # sleep: the function's work, in virtual time
            return None

        self._hook = hook("work", loop="trio", **{"concurrency": 2, "partitions": 2, **options})(
            work
        )

    def run(self, scenario: Callable[[Cluster, Any], Awaitable[None]]) -> None:
        async def play(cluster: Cluster) -> None:
            await cluster.settle()
            async with cluster.client() as client:
                await scenario(cluster, client)

        SimulatedCluster(1).run(play, hooks=[self._hook], nodes=1)


async def import_events(client: Any, count: int = 100) -> None:
    await client.batch([publish("work", 0.2, key=f"import{n}") for n in range(count)])


async def is_served(client: Any, key: str | None) -> bool:
    with suppress(CallExpired):
        await client.call("work", 0, key=key, timeout="1s")
        return True
    return False


@pytest.mark.parametrize("key", ["k", None])
@pytest.mark.parametrize("kind", ["event", "redrive", "timer"])
def test_a_call_waits_only_for_its_own_key(kind: str, key: str | None) -> None:
    """The earlier event is far behind the part of the log that the hook has read."""
    application = Application()

    async def scenario(cluster: Cluster, client: Any) -> None:
        application.gives_up = True
        dead = await client.publish("work", 0, key=key)
        await cluster.settle()
        application.gives_up = False
        await import_events(client)
        await client.call("work", SETS_TIMER if kind == "timer" else 0, key=key, timeout="1s")
        if kind == "event":
            await client.publish("work", 0, key=key)
        elif kind == "redrive":
            await client.group("hook.work").redrive([dead], force=True)
        await cluster.sleep(0.3)
        assert not await is_served(client, key)
        assert not await is_served(client, "import99")
        assert await is_served(client, "other")
        await client.call("work", 0, key=key, timeout="30s")
        assert [name for name, _ in application.started].count(key) == 4

    application.run(scenario)


def test_an_event_that_the_filter_excludes_holds_no_call() -> None:
    """The hook would never run it."""

    async def scenario(cluster: Cluster, client: Any) -> None:
        await import_events(client)
        await client.publish("work", 7, key="k")
        assert await is_served(client, "k")

    Application(filter="json != 7").run(scenario)


def test_calls_pass_while_their_filter_runs_in_another_process() -> None:
    """Large payloads go to the evaluator, one at a time."""

    async def call(client: Any, key: str) -> None:
        await client.call("work", b"0".ljust(70_000), key=key, content_type=JSON, timeout="1s")

    async def scenario(cluster: Cluster, client: Any) -> None:
        await import_events(client)
        async with trio.open_nursery() as nursery:
            for n in range(12):
                nursery.start_soon(call, client, f"k{n}")

    Application(filter="json != 7").run(scenario)


def test_the_calls_of_a_busy_key_leave_space_for_idle_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are more than may pass the backlog at one time."""
    monkeypatch.setattr("hooks.execution.work.buffer.SNOOZED_EVENTS_MAX", 160)

    async def scenario(cluster: Cluster, client: Any) -> None:
        await import_events(client)
        async with trio.open_nursery() as nursery:
            for _ in range(60):
                nursery.start_soon(partial(client.call, "work", 4, key="busy", timeout="10m"))
            await cluster.sleep(0.5)
            assert await is_served(client, "idle")
            nursery.cancel_scope.cancel()

    Application(concurrency=4).run(scenario)  # beside a backlog, calls get half of the slots


@pytest.mark.parametrize(
    "options", [{"concurrency": 1}, {"order_by": "handler", "partitions": 1, "concurrency": 1}]
)
def test_calls_keep_their_place_where_the_order_of_starts_counts(options: dict[str, Any]) -> None:
    """Programs may rely on that order."""

    async def scenario(cluster: Cluster, client: Any) -> None:
        await import_events(client, 30)
        assert not await is_served(client, "other")

    Application(**options).run(scenario)


def test_many_calls_leave_few_completions_and_count_once() -> None:
    """The reader later meets them again, without their completions."""
    application = Application()

    async def scenario(cluster: Cluster, client: Any) -> None:
        await import_events(client, 200)
        for _ in range(20):
            async with trio.open_nursery() as nursery:
                for key in "abcdef":
                    nursery.start_soon(partial(client.call, "work", 0, key=key, timeout="1s"))
        assert len(application.started) < 300
        (machine,) = cluster._run.machines.values()
        assert machine.node.machine.connection.execute(COUNT_COMPLETIONS).get < 50
        await cluster.settle()
        assert (await client.group("hook.work").describe())["completed"] == 320
        assert len(application.started) == 320

    application.run(scenario)


def run_under_faults(seed: int) -> None:
    """Send events and calls to a hook that is behind, while its partitions move."""
    random, running = Random(seed), Counter[str]()
    overlaps: list[str] = []
    served: list[int] = []

    @hook("work", concurrency=2, partitions=4, loop="trio")
    async def work(context: HookContext, seconds: float) -> WithEffects[int]:
        key = context.key or "work"
        running[key] += 1
        overlaps.extend([key] * (running[key] > 1))
        try:
            await trio.sleep(seconds)  # sleep: the function's work, in virtual time
        finally:
            running[key] -= 1
        return WithEffects(context.revision, [publish("committed", context.revision, key=key)])

    async def call(client: Any, key: str | None) -> None:
        seconds, timeout = random.choice([(0, "3s"), (0, "30s"), (2, "500ms")])
        with suppress(TremulaError):
            served.append(await client.call("work", seconds, key=key, timeout=timeout))

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client, trio.open_nursery() as nursery:
            await import_events(client, 300)
            for step in range(80):
                key = random.choice([None, *"abcdefghijklmnop"])
                if random.random() < 0.1:
                    await client.publish("work", 0, key=key)
                else:
                    nursery.start_soon(call, client, key)
                if step % 20 == 10:
                    node = random.choice(cluster.names)
                    random.choice([cluster.stop, lambda each: cluster.freeze(each, 2)])(node)
                elif step % 20 == 0:
                    cluster.heal()
                await cluster.sleep(0.1)
        await cluster.settle(120)
        by_key = defaultdict[str | None, list[int]](list)
        for event in cluster.events("committed"):
            by_key[event.key].append(int(event.payload))
        assert all(each == sorted(set(each)) for each in by_key.values()), "order, or repeats"
        committed = {revision for each in by_key.values() for revision in each}
        assert {*served, *(each.revision for each in cluster.events("work"))} <= committed
        assert len(served) > 10
        assert not overlaps

    SimulatedCluster(seed).run(scenario, hooks=[work])


@pytest.mark.parametrize("seed", seeds(100, in_ci=2))
def test_each_key_keeps_its_order_under_faults(seed: int) -> None:
    """Nothing is lost or repeated, and no attempts of a key overlap."""
    run_under_faults(seed)


BUGS = {
    "unread_events_are_ignored": (
        Lookahead._holds,
        "verdict is None or verdict.is_wanted",
        "False",
    ),
    "topics_are_no_keys": (Lookahead._filters, "if self._may_be_topic(key)", "if False"),
    "expired_calls_hold_no_key": (
        Lookahead._holds,
        "partition.may_run_elsewhere(key, revision)",
        "False",
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Within 50 seeds."""
    edit(name, *BUGS[name])(monkeypatch)
    with pytest.raises(AssertionError):
        all(run_under_faults(seed) is None for seed in range(50))
