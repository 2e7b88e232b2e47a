"""A burst to a receiver that is down, then 10,000 endpoints while the leader is killed repeatedly.

The burst waits for its receiver in bounded memory. No process is killed until it has arrived, so
the receiver's responses must explain every redelivery.

Then the endpoints get a few events each, one after another, and some get another one at a growing
delay. So kills and new events hit every stage: waking, joining, sending, checkpointing and leaving.
A few endpoints get events all the time. An event may arrive twice after a kill.

In both parts, the receiver refuses some requests, and accepts some but responds with an error.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from random import Random
from typing import Annotated, Final, NamedTuple

import trio
import typer

from proofs.groups.memory import MIB, MemoryMonitor
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.processes import RealCluster
from tests.harness.servers.endpoints import SETTINGS, for_each, number_of, serve_endpoints, url_of
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.effects import publish

KEYS: Final = ("a", "b", "a")  # of an endpoint's first events
BUSY_ENDPOINTS: Final = 5
BATCH: Final = 200
UNDELIVERED_SHARE: Final = 0.15  # publishing waits, so that the kills are spread over the work
FAILING: Final = 0.025  # the share of requests that is refused; as many are denied
STALLED_S: Final = 120
WEBHOOK: Final = {"backoff": ["100ms"], "on_failure": "block"}
BURST_KEYS: Final = 1_000
MEMORY_BYTES_MAX: Final = 250 * MIB  # of each node and handler host, during the burst
BURST_HANDLER: Final = """
[[hooks.handlers]]
name = "burst"
type = "webhook"
pattern = "burst.>"
url = "{url}"
backoff = ["100ms", "1s"]
on_failure = "block"
breaker_open = "1s"
concurrency = 64
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size of the run."""

    burst: int = 200_000  # events
    downtime_s: float = 60.0  # after the burst is published
    endpoints: int = 10_000
    kills: int = 6


class Event(NamedTuple):
    """An event, or its arrival at an endpoint."""

    endpoint: int
    key: str
    number: int  # in the order of publishing


class HandlerHost(NamedTuple):
    """A child process of a node."""

    name: str
    pid: int
    running: bool = True


@dataclass(slots=True)
class Receiver:
    """Records the requests that it accepts."""

    is_down: bool = False
    arrivals: list[Event] = field(default_factory=list)
    delivered: set[int] = field(default_factory=set)
    refused: int = 0
    denied: Counter[Event] = field(default_factory=Counter)  # accepted, but given a 500
    random: Random = field(default_factory=lambda: Random(0))

    def respond(self, head: bytes, body: bytes) -> int:
        roll = self.random.random()
        if self.is_down or roll < FAILING:
            self.refused += 1
            return 500
        key, number = json.loads(body)["data"].split()
        event = Event(number_of(head), key, int(number))
        self.arrivals.append(event)
        self.delivered.add(event.number)
        if roll < 2 * FAILING:
            self.denied[event] += 1
            return 500
        return 204

    async def wait_for(self, events: int) -> bool:
        """Wait until so many events have arrived. Return False if none arrives for long."""
        before, since = 0, trio.current_time()
        while len(self.delivered) < events:
            if len(self.delivered) > before:
                before, since = len(self.delivered), trio.current_time()
            elif trio.current_time() > since + STALLED_S:
                return False
            await trio.sleep(0.1)
        return True


def plan(options: Options) -> list[Event]:
    """Return the events to publish, in order."""

    def targets() -> Iterator[tuple[int, str]]:
        for endpoint in range(options.endpoints):
            yield from ((endpoint, key) for key in KEYS)
            if endpoint % 2 == 0:
                yield endpoint // 2, KEYS[0]
                yield endpoint % min(BUSY_ENDPOINTS, options.endpoints), f"k{endpoint % 7}"

    return [Event(*target, number) for number, target in enumerate(targets())]


async def prove(folder: Path, options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    outcome, receiver = Outcome(), Receiver(is_down=True)
    async with trio.open_nursery() as servers:
        port = await servers.start(serve_endpoints, receiver.respond)
        settings = SETTINGS + BURST_HANDLER.format(url=url_of(port, 0))
        cluster = RealCluster(folder, settings=settings)
        async with cluster, cluster.client(timeout_ms=120_000) as client:
            run = _Run(cluster, client, options, bars, outcome)
            await run.send_burst(receiver)
            receiver = Receiver()
            await run.send_to_many(receiver, await servers.start(serve_endpoints, receiver.respond))
            state = await cluster.until_converged()
        servers.cancel_scope.cancel()
    outcome.checks.append(Check("one state", True, state["digest"][:16]))
    return outcome


@dataclass(frozen=True, slots=True)
class _Run:
    """The two parts of the proof, which add their results to `outcome`."""

    cluster: RealCluster
    client: TrioClient
    options: Options
    bars: Bars
    outcome: Outcome

    async def send_burst(self, receiver: Receiver) -> None:
        count, memory = self.options.burst, MemoryMonitor(self.cluster.folder)
        events = [Event(0, f"k{number % BURST_KEYS}", number) for number in range(count)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(memory.watch, self.cluster, lambda: _hosts(self.cluster))
            with self.bars.phase("publish the burst", count) as bar:
                for first in range(0, count, BATCH):
                    await self._publish("burst", events[first : first + BATCH])
                    bar.update(first)
            with self.bars.phase("the receiver is down"):
                await trio.sleep(self.options.downtime_s)
            refused, receiver.is_down = receiver.refused, False
            began = trio.current_time()
            with self.bars.phase("deliver the burst", count) as bar:

                async def is_delivered() -> bool:
                    bar.update(len(receiver.delivered))
                    return await self._burst_metric("completed") >= count

                await until(is_delivered, "the burst arrives", timeout_s=STALLED_S + count / 50)
            seconds = trio.current_time() - began
            nursery.cancel_scope.cancel()
        dead = await self._burst_metric("dead_letters")
        name, peak = max(memory.peaks.items(), key=lambda item: item[1])
        checks = [
            *check(events, receiver.arrivals),
            check_redeliveries(receiver.arrivals, receiver.denied),
            Check("no dead letter", not dead, f"{dead}"),
            Check("memory is bounded", peak <= MEMORY_BYTES_MAX, f"{name}: {peak / MIB:.0f} MiB"),
        ]
        self.outcome.checks += [each._replace(name=f"burst: {each.name}") for each in checks]
        self.outcome.statistics += [
            ("burst", f"{count:,} events in {seconds:.0f} s once the receiver was back"),
            ("outage", f"{refused:,} requests refused in {self.options.downtime_s:.0f} s"),
        ]

    async def send_to_many(self, receiver: Receiver, port: int) -> None:
        options, events = self.options, plan(self.options)
        with self.bars.phase("create webhooks", options.endpoints) as bar:

            async def create(number: int) -> None:
                url, pattern = url_of(port, number), f"customers.{number}.>"
                await self.client.webhooks.create(url, pattern, WEBHOOK, name=f"c{number}")
                bar.update(number)

            await for_each(range(options.endpoints), create)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_kill_leaders, self.cluster, receiver, len(events), options.kills)
            await self._publish_gradually(events, receiver)
        with self.bars.phase("deliver the rest"):
            await receiver.wait_for(len(events))
        seconds = trio.current_time() - began
        self.outcome.checks += check(events, receiver.arrivals)
        self.outcome.statistics += [
            ("events", f"{len(events):,} to {options.endpoints:,} endpoints in {seconds:.0f} s"),
            ("faults", f"{options.kills} leaders killed, {receiver.refused:,} requests refused"),
            ("duplicates", f"{len(receiver.arrivals) - len(receiver.delivered):,}"),
        ]

    async def _publish_gradually(self, events: Sequence[Event], receiver: Receiver) -> None:
        remaining, undelivered_max = iter(events), int(UNDELIVERED_SHARE * len(events))
        with self.bars.phase("publish and kill leaders", len(events)) as bar:
            while batch := list(islice(remaining, BATCH)):
                await self._publish("customers", batch)
                bar.update(len(receiver.delivered))
                has_caught_up = await receiver.wait_for(batch[-1].number - undelivered_max)
                assert has_caught_up, "deliveries stopped"

    async def _publish(self, prefix: str, events: Sequence[Event]) -> None:
        await self.client.publish_batch(
            publish(f"{prefix}.{endpoint}.paid", f"{key} {number}", key=key)
            for endpoint, key, number in events
        )

    async def _burst_metric(self, name: str) -> int:
        (row,) = await self.client.hooks.metrics("burst")
        return int(row[name])


def _hosts(cluster: RealCluster) -> list[HandlerHost]:
    found: list[HandlerHost] = []
    for node in cluster.nodes.values():
        if node.running:
            file = Path(f"/proc/{node.pid}/task/{node.pid}/children")
            pids = file.read_text().split() if file.exists() else []
            found += [HandlerHost(f"child {node.label}/{pid}", int(pid)) for pid in pids]
    return found


async def _kill_leaders(cluster: RealCluster, receiver: Receiver, events: int, kills: int) -> None:
    """Kill and restart the leader after equal shares of the deliveries."""
    for number in range(1, kills + 1):
        await receiver.wait_for(events * number // (kills + 1))
        await cluster.kill(leader := await cluster.leader())
        await cluster.leader(other_than=leader)
        await cluster.start(leader)


def check(events: Sequence[Event], arrivals: Sequence[Event]) -> list[Check]:
    """Check that each event reached its endpoint and no other, in order per key."""
    lost, misdirected = len({*events} - {*arrivals}), len({*arrivals} - {*events})
    newest: dict[tuple[int, str], int] = {}
    disordered = 0
    for endpoint, key, number in dict.fromkeys(arrivals):
        disordered += number < newest.get((endpoint, key), -1)
        newest[endpoint, key] = number
    return [
        Check("each event arrived", not lost, f"{lost} of {len(events):,} did not"),
        Check("only at its endpoint", not misdirected, f"{misdirected} arrived elsewhere"),
        Check("each key in order", not disordered, f"{disordered} events after a later one"),
    ]


def check_redeliveries(arrivals: Sequence[Event], denied: Mapping[Event, int]) -> Check:
    """Check that an event arrived again only after an error response."""
    times = Counter(arrivals)
    unexplained = sum(count > 1 + denied.get(event, 0) for event, count in times.items())
    detail = f"{len(arrivals) - len(times):,} came again, {unexplained} without a reason"
    return Check("redelivered only after an error", not unexplained, detail)


def main(
    burst: Annotated[int, typer.Option("--burst", min=1, help="Events in the burst.")] = 200_000,
    downtime: Annotated[float, typer.Option("--downtime", help="In seconds.")] = 60.0,
    endpoints: Annotated[int, typer.Option("--endpoints", min=1, help="Webhook count.")] = 10_000,
    kills: Annotated[int, typer.Option("--kills", min=0, help="Leaders to kill.")] = 6,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Send a burst through an outage, and then events to many endpoints while leaders are killed.

    Check that no event is lost or misdirected, and that each key stays in order.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        options = Options(burst=burst, downtime_s=downtime, endpoints=endpoints, kills=kills)
        return await prove(folder, options, bars)

    run_proof("three nodes and many endpoints, the leader killed repeatedly", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
