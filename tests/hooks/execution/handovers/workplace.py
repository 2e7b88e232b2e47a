"""Workers with one hook, whose events say how long they take, in a simulated cluster."""

from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Any

import trio

from simulation.node.hook_worker import HookWorker
from simulation.node.hosts import client_host
from tests.hooks.workers.teams import Teams
from tremula import effects
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest


def state(teams: Teams, query: str) -> Any:
    leader = teams.cluster._run.machines[teams.cluster.leader].node
    return leader.machine.connection.execute(query).get


@dataclass
class Run:
    """One attempt."""

    worker: str
    key: str
    revision: int
    began: float
    ended: float = inf


class Workplace:
    """An event with a negative duration waits that long: in a snooze, or in its second retry."""

    def __init__(self, teams: Teams, **options: Any) -> None:
        self.teams = teams
        self.cluster = teams.cluster
        self.hook = {"name": "h", "pattern": "work", "timeout": "30s", **options}
        self.other_hooks: list[dict[str, Any]] = []
        self.runs: list[Run] = []
        self.workers: dict[str, HookWorker] = {}  # by host
        self._processes: dict[str, trio.CancelScope] = {}
        self._token = ""
        self._numbers = count(200)

    async def start(self, node: str = "a", kind: type[HookWorker] = HookWorker) -> str:
        """Start a worker, and return its host."""
        self._token = self._token or await self.teams.token("workers", "admin")
        number = next(self._numbers)
        host = client_host(number)

        async def serve() -> None:
            run = self.cluster._run
            with self._processes[host]:
                async with run.open_client(
                    number, Random(1), first=node, token=self._token
                ) as client:
                    await worker.serve(client)

        self.workers[host] = worker = kind(
            [self.hook, *self.other_hooks], partial(self.handle, host)
        )
        self._processes[host] = trio.CancelScope()
        with self.cluster._run.site.scheduler.on_host(host):
            self.teams.start_soon(serve)
        await self.teams.eventually(lambda: worker.is_ready)
        return host

    async def handle(self, host: str, request: AttemptRequest, delivery: Delivery) -> Outcome:
        attempt = request.attempt
        is_first = not self.runs_of(delivery.revision)
        run = Run(host, delivery.order_key, delivery.revision, trio.current_time())
        others = [each for each in self.runs if each.key == run.key and each.ended == inf]
        assert self.hook.get("overlap") or not others, f"{run} overlaps {others}"
        self.runs.append(run)
        seconds = float(delivery.event.payload)
        try:
            await trio.sleep(max(0, seconds))
        finally:
            run.ended = trio.current_time()
        if run.key.startswith("failing") and attempt < 3:
            return Failed("not yet", retry_in_ms=0 if attempt == 1 else round(-1000 * seconds))
        if seconds < 0 and is_first:
            return Postponed(round(-1000 * seconds))
        return Succeeded((effects.publish("done", str(run.revision), key=run.key),))

    def kill(self, host: str, *, is_silent: bool = False) -> None:
        self.cluster._run.site.links.crash(host, silent=is_silent)
        self._processes[host].cancel()

    def pause(self, host: str, seconds: float) -> None:
        self.cluster._run.site.scheduler.stall(host, seconds)

    def runs_of(self, revision: int) -> list[Run]:
        return [run for run in self.runs if run.revision == revision]

    async def begin(self, seconds: float, keys: int = 4, prefix: str = "long") -> list[int]:
        """Publish an event for each of some keys, and return when all have started."""
        publish = self.teams.admin.publish
        sent = [await publish("work", seconds, key=f"{prefix}{n}") for n in range(keys)]
        await self.teams.eventually(lambda: all(map(self.runs_of, sent)))
        return sent

    async def time_calls(self) -> float:
        """Return how long calls for new keys take, which cover most partitions."""
        began = trio.current_time()

        async def call() -> None:
            await self.teams.admin.call("h", 0.01, key=f"new{next(self._numbers)}", timeout="30s")

        async with trio.open_nursery() as nursery:
            for _ in range(16):
                nursery.start_soon(call)
        return trio.current_time() - began

    async def finish(self, revisions: list[int]) -> list[int]:
        """Wait until events have had their one effect, and return how often each has run."""
        for revision in revisions:
            assert await self.teams.outcome(revision, "h") == "done"
        await trio.sleep(0.1)
        done = [int(event.payload) for event in self.cluster.events("done")]
        assert [done.count(revision) for revision in revisions] == [1] * len(revisions)
        return [len(self.runs_of(revision)) for revision in revisions]
