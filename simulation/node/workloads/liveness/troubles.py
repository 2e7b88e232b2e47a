"""Keys that cannot progress, or only slowly, in the handler and the queue of the probes.

A key that waits may hold only itself, so the probes keep their bounds. The troubles begin once the
lasting faults have settled, when those bounds are tightest. Two have checks of their own: an
overloaded key still serves most of what it can, and conflicts cost only a few runs for each commit.

A trouble of kind `x` is the method `_x`. The last part of a topic says how the hook behaves.
"""

from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.workloads.liveness import application
from simulation.node.workloads.liveness.application import NAME, WORK_S
from simulation.violation import Violation
from tremula import CallExpired, Effect, GiveUp, HookContext, Snooze, effects
from tremula.client import TrioClient
from tremula.runtime.api.decorators import job
from tremula.runtime.loading.registry import Registry

TROUBLES: Final = (
    "failing", "blocked", "snoozed", "slow", "busy", "dead_letters", "overloaded",
    "conflicting", "conflicting_jobs",
)  # fmt: skip
BUFFER_EVENTS: Final = 16
DEAD_LETTERS_MAX: Final = 4
LIMITS: Final = {
    "limits.hooks.partition_events_max": BUFFER_EVENTS // 2,
    "limits.hooks.read_events_max": BUFFER_EVENTS // 2,
    "limits.hooks.handler_events_max": BUFFER_EVENTS,  # after those two, which must fit into it
    "limits.hooks.completed_ahead_max": BUFFER_EVENTS,
    "limits.hooks.attempts_in_flight_max": 128,  # running attempts may hold slots
}
FEW_DEAD_LETTERS: Final = {
    "pubsub.consumer_groups.checkpoint:DEAD_LETTERS_MAX": DEAD_LETTERS_MAX,
    "hooks.control.queries:DEAD_LETTERS_MAX": DEAD_LETTERS_MAX,
}
NEW_KEY_EVERY_S: Final = 0.4  # more failures in a row would look like an outage
SLEEP_S: Final = {"slow": 4.0, "busy": 0.5, "overloaded": 1.0, "good": 0.0}
OVERLOAD_S: Final = 30.0
OVERLOAD_TIMEOUT_MS: Final = 4_000
SERVED_SHARE_MIN: Final = 0.7  # of what the function could serve if commits took no time
JOB_RUNS_MAX: Final = 2.5  # for each commit, on average
HOOK_RUNS_PER_MEMBER: Final = 2
"""After an event's first run. Each member has its own conflict queue, so a commit can cost it a
turn, and the next one, which builds on that."""
COMMIT_S_MAX: Final = 0.5  # on average, for each of the conflicting transactions


def draw_troubles(random: Random) -> tuple[str, ...]:
    """Draw a mix. A handler that blocks its keys makes no dead letters."""
    mix = random.sample(TROUBLES, random.choice([1, 2, 4]))
    return tuple(kind for kind in mix if kind != "dead_letters" or "blocked" not in mix)


class Troubles:
    """Sends the troubled work, and is the code that runs it."""

    def __init__(self, world: Environment, random: Random) -> None:
        self._world = world
        self._random = random
        self._runs: Counter[str] = Counter()
        self._pace = trio.Lock()  # NEW_KEY_EVERY_S holds for all troubles together
        quorum = world.options.nodes // 2 + 1
        self._hook_runs_max = 1 + HOOK_RUNS_PER_MEMBER * quorum
        self._count = quorum * BUFFER_EVENTS + random.randint(4, 16)  # more than all buffers hold

    def register(self, registry: Registry) -> None:
        """Run the application with few partitions, and with retries that outlast the phase."""

        async def handle(context: HookContext) -> Effect | None:
            if not context.topic.startswith("probes.troubled."):
                return await application.handle_probe(context)
            await self._attempt(context)
            return None

        async def run_job(context: HookContext) -> None:
            await self._attempt(context)

        policy: dict[str, Any]
        is_blocking = "blocked" in self._world.options.troubles
        policy = {"on_failure": "block", "max_attempts": 1} if is_blocking else {"retry_for": "1h"}
        application.register(registry, handle, partitions=4, backoff="5s", **policy)
        registry.add(job(NAME, "job_commits", name="conflicts", concurrency=2)(run_job))

    async def _attempt(self, context: HookContext) -> None:
        """Run an attempt of the hook or the job."""
        behavior = context.topic.rpartition(".")[2]
        self._runs[behavior] += 1
        if not self._world.is_in_liveness_phase:
            return
        if behavior == "failing":
            raise ValueError("a planned failure")
        if behavior == "snoozed":
            raise Snooze("10s")
        if behavior == "dead":
            raise GiveUp("a planned dead letter")
        if behavior in SLEEP_S:
            await trio.sleep(SLEEP_S[behavior])
            return
        store: Any = context.store
        commits = await store.get(behavior, int) or 0
        await trio.sleep(WORK_S)
        store.put(behavior, commits + 1)

    async def run(self, client: TrioClient) -> None:
        self._world.record("world", f"troubled keys: {', '.join(self._world.options.troubles)}")
        async with trio.open_nursery() as nursery:
            for kind in self._world.options.troubles:
                nursery.start_soon(getattr(self, f"_{kind}"), client)

    async def _publish(self, client: TrioClient, behavior: str, keys: list[str]) -> None:
        await client.publish_batch([[f"probes.troubled.{behavior}", key, b""] for key in keys])

    def _keys(self, prefix: str, count: int) -> list[str]:
        return [f"{prefix}/{self._random.getrandbits(32)}" for _ in range(count)]

    async def _publish_gradually(self, client: TrioClient, behavior: str) -> None:
        for key in self._keys(behavior, self._count):
            async with self._pace:
                await self._publish(client, behavior, [key])
                await trio.sleep(NEW_KEY_EVERY_S)

    async def _failing(self, client: TrioClient) -> None:
        await self._publish_gradually(client, "failing")
        await self._blocked(client)

    async def _blocked(self, client: TrioClient) -> None:
        """Queue many good events behind one that fails."""
        keys = self._keys("blocked", 1)
        await self._publish(client, "failing", keys)
        await self._publish(client, "good", keys * self._count)

    async def _snoozed(self, client: TrioClient) -> None:
        await self._publish(client, "snoozed", self._keys("snoozed", self._count))

    async def _slow(self, client: TrioClient) -> None:
        await self._publish(client, "slow", self._keys("slow", 4) * (self._count // 4))

    async def _busy(self, client: TrioClient) -> None:
        await self._publish(client, "busy", self._keys("busy", 1) * self._count)

    async def _dead_letters(self, client: TrioClient) -> None:
        await self._publish_gradually(client, "dead")

    async def _overloaded(self, client: TrioClient) -> None:
        """Call one key too often, and count its results once its queue has long been full."""
        work_s = SLEEP_S["overloaded"]
        excess = self._random.choice([1.5, 3.0])
        until_s = trio.current_time() + OVERLOAD_S
        served_at: list[float] = []

        async def call() -> None:
            topic = "probes.troubled.overloaded"
            with suppress(CallExpired):
                await client.call(
                    NAME, b"", topic=topic, key="hot", timeout=f"{OVERLOAD_TIMEOUT_MS}ms"
                )
                served_at.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            while trio.current_time() < until_s:
                nursery.start_soon(call)
                await trio.sleep(work_s / excess)
        served = sum(until_s - OVERLOAD_S / 2 <= at_s < until_s for at_s in served_at)
        capacity = OVERLOAD_S / 2 / work_s
        if served < SERVED_SHARE_MIN * capacity:
            raise Violation(f"an overloaded key serves {served} calls of a possible {capacity:g}")

    async def _conflicting(self, client: TrioClient) -> None:
        await self._publish(client, "hook_commits", self._keys("conflicting", self._count))
        await self._check_commits(client, "hook_commits", self._hook_runs_max)

    async def _conflicting_jobs(self, client: TrioClient) -> None:
        await client.submit_many([effects.submit(NAME, "job_commits")] * self._count)
        await self._check_commits(client, "job_commits", JOB_RUNS_MAX)

    async def _check_commits(self, client: TrioClient, counter: str, runs_max: float) -> None:
        """Check that all transactions on a counter commit in time, and with few runs."""
        await trio.sleep(self._count * COMMIT_S_MAX)
        entry = await client.get(counter)
        commits = int(entry.value or b"0") if entry else 0
        runs = self._runs[counter]
        summary = f"conflicts: {commits} of {self._count} {counter}, in {runs} runs"
        self._world.record("world", summary)
        if commits != self._count or runs > runs_max * commits:
            raise Violation(summary)
