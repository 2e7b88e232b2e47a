"""Run a scenario in the simulator. Only the public API is used, so releases can run it too."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import median
from typing import Any, NamedTuple

import trio

from tremula import CallExpired, HookContext, HookGroup, Snooze, hook, job, publish
from tremula.testing import Cluster, SimulatedCluster

FOREVER = 10**9


@dataclass(frozen=True)
class Stream:
    """Events, calls or jobs that behave alike. Each stream has its own keys and function."""

    name: str
    count: int
    keys: int = FOREVER  # by default, each has its own
    start_s: float = 0
    rate: float | None = None  # per second; by default all arrive at once
    work_s: float = 0.01
    timeout: str | None = None  # makes them calls
    failures: int = 0  # of each
    down_s: float = 0  # until then, all attempts fail
    polls: bool = False  # it snoozes for ever
    updates: bool = False  # it reads and writes the key that all streams share
    size: int = 0  # of each payload
    like: str | None = None  # the stream whose keys and function it uses


@dataclass(frozen=True)
class Scenario:
    """Streams for one handler on one node."""

    name: str
    seconds: float
    streams: list[Stream]
    options: Mapping[str, Any] = field(default_factory=dict)
    idle_hooks: int = 0  # they share the node's buffer
    has_jobs: bool = False  # each stream is a tenant of one queue


class Result(NamedTuple):
    """A wait lasts from the arrival to the end of the last successful attempt."""

    served: int
    attempts: int
    median_s: float
    longest_s: float


class Application:
    """Sends and handles the streams of a scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._streams = {each.name: each for each in scenario.streams}
        self._began_s = 0.0
        self._arrived_s: dict[tuple[str, int], float] = {}
        self._ended_s: dict[tuple[str, int], float] = {}
        self._attempts = Counter[tuple[str, int]]()
        self.results: dict[str, Result] = {}

    def handlers(self) -> list[Any]:
        """Return the marked functions."""

        async def run_job(context: Any) -> None:
            await self._attempt(context.data, context.store)

        if self._scenario.has_jobs:
            return [job("queue", name="work", loop="trio", **self._scenario.options)(run_job)]
        options = {"concurrency": 8, **self._scenario.options}
        group = HookGroup("group", loop="trio", **options)
        for name in dict.fromkeys(each.like or each.name for each in self._scenario.streams):
            group.hook(name)(self._function(name))
        idle = [f"idle{number}" for number in range(self._scenario.idle_hooks)]
        return [group, *(hook(name, loop="trio")(self._function(name)) for name in idle)]

    def _function(self, name: str) -> Any:
        async def handle(context: HookContext) -> None:
            await self._attempt(context.event.payload, context.store)

        handle.__name__ = handle.__qualname__ = name
        return handle

    async def _attempt(self, payload: bytes, store: Any) -> None:
        name, number = payload.decode().split()
        stream, item = self._streams[name], (name, int(number))
        self._attempts[item] += 1
        total = await store.get("total", int) if stream.updates else None
        await trio.sleep(stream.work_s)  # sleep: the function's work, in virtual time
        if stream.polls:
            raise Snooze("10ms")
        is_down = trio.current_time() - self._began_s < stream.down_s
        if is_down or self._attempts[item] <= stream.failures:
            raise ConnectionError
        if stream.updates:
            store.put("total", (total or 0) + 1)
        self._ended_s[item] = trio.current_time()

    async def play(self, cluster: Cluster) -> None:
        """Send all streams, and record the results at the scenario's end."""
        await cluster.settle()
        self._began_s = trio.current_time()
        async with cluster.client() as client, trio.open_nursery() as nursery:
            for stream in self._scenario.streams:
                nursery.start_soon(self._send, client, stream, nursery)
            await cluster.sleep(self._scenario.seconds)
            self.results = {name: self._result(name) for name in self._streams}
            nursery.cancel_scope.cancel()

    async def _send(self, client: Any, stream: Stream, nursery: trio.Nursery) -> None:
        topic, batch_size = stream.like or stream.name, 1 if stream.rate or stream.size else 500
        for first in range(0, stream.count, batch_size):
            offset_s = first / stream.rate if stream.rate else 0
            await trio.sleep_until(self._began_s + stream.start_s + offset_s)
            events = []
            for number in range(first, min(stream.count, first + batch_size)):
                payload = f"{stream.name} {number}".ljust(stream.size).encode()
                key, item = f"{topic} {number % stream.keys}", (stream.name, number)
                self._arrived_s[item] = trio.current_time()
                if self._scenario.has_jobs:
                    await client.submit("queue", "work", payload, tenant=stream.name)
                elif stream.timeout:
                    nursery.start_soon(self._call, client, item, topic, payload, key)
                else:
                    events.append(publish(topic, payload, key=key))
            if events:
                await client.batch(events)

    async def _call(
        self, client: Any, item: tuple[str, int], topic: str, payload: bytes, key: str
    ) -> None:
        timeout = self._streams[item[0]].timeout
        with suppress(CallExpired):
            await client.call("group", payload, topic=topic, key=key, timeout=timeout)
            return
        del self._arrived_s[item]  # it was not served, even if its attempt ends later

    def _result(self, name: str) -> Result:
        waits = [
            ended_s - self._arrived_s[item]
            for item, ended_s in self._ended_s.items()
            if item[0] == name and item in self._arrived_s
        ]
        attempts = sum(count for item, count in self._attempts.items() if item[0] == name)
        return Result(len(waits), attempts, median(waits or [0]), max(waits, default=0))


def run(scenario: Scenario) -> dict[str, Result]:
    """Return the result of each stream."""
    application = Application(scenario)
    SimulatedCluster(1).run(application.play, hooks=application.handlers(), nodes=1, loop="trio")
    return application.results


def format_results(scenario: Scenario, results: Mapping[str, Result]) -> str:
    """Return a line for each stream."""
    lines = []
    for stream in scenario.streams:
        served, attempts, median_s, longest_s = results[stream.name]
        share = f"{served}/{stream.count}"
        lines.append(
            f"  {stream.name:<12}{share:>11}{attempts:>10}{median_s:>10.1f}{longest_s:>10.1f}"
        )
    return "\n".join(lines)
