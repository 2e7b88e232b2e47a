"""A burst of events to a receiver that is down for a while.

There are three nodes and one receiver. The receiver rejects everything at first. Later it
occasionally rejects a request, or accepts the event but responds with an error. No process is
killed, so every redelivery must be explained by the receiver's responses.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Annotated, Final, NamedTuple

import trio
import typer

from cluster.bench.receiver import receive
from proofs.groups.memory import MIB, MemoryMonitor
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import Client
from tremula.client.effects import publish

TOPIC: Final = "bills.sent"
HANDLER: Final = "tell"
KEYS: Final = 1_000
BATCH: Final = 500
SETTINGS: Final = """
[hooks.webhooks]
open_networks = ["127.0.0.1/32"]

[[hooks.handlers]]
name = "tell"
type = "webhook"
pattern = "bills.*"
url = "http://127.0.0.1:{port}/"
retry_pauses = ["100ms", "1s"]
on_failure = "block"
breaker_open = "1s"
concurrency = 64
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size and settings of the run."""

    events: int = 200_000
    downtime_s: float = 60.0  # downtime after the burst is published
    failing: float = 0.05  # fraction of requests that fail afterwards
    node_bytes_max: int = 250 * MIB


class Child(NamedTuple):
    """A handler host."""

    name: str
    pid: int
    running: bool = True


@dataclass(slots=True)
class Receiver:
    """A fake receiver that records events and injects failures."""

    failing: float
    is_down: bool = True
    refused: int = 0
    arrived: list[int] = field(default_factory=list)
    denied: Counter[int] = field(default_factory=Counter)  # accepted, but given a 500
    random: Random = field(default_factory=lambda: Random(0))

    def respond(self, head: bytes, body: bytes) -> int:
        """Return the status for a request. Hot path."""
        roll = 1.0 if not self.failing else self.random.random()
        if self.is_down or roll < self.failing / 2:
            self.refused += 1
            return 500
        number = int(body.rpartition(b'"data": ')[2].strip(b'"}'))
        self.arrived.append(number)
        if roll < self.failing:
            self.denied[number] += 1
            return 500
        return 204


async def prove(folder: Path, options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    receiver, memory = Receiver(options.failing), MemoryMonitor(folder)
    async with trio.open_nursery() as nursery:
        port = await nursery.start(receive, receiver.respond, 0)
        cluster = RealCluster(folder, settings=SETTINGS.format(port=port))
        async with cluster, cluster.client(timeout_ms=60_000) as client:
            nursery.start_soon(memory.watch, cluster, lambda: hosts(cluster))
            with bars.phase("publish", options.events) as bar:
                for first in range(0, options.events, BATCH):
                    await client.publish_batch(
                        publish(TOPIC, str(number), key=f"k{number % KEYS}")
                        for number in range(first, min(first + BATCH, options.events))
                    )
                    bar.update(first)
            with bars.phase("the receiver is gone", options.downtime_s):
                await trio.sleep(options.downtime_s)
            refused, receiver.is_down = receiver.refused, False
            began = trio.current_time()
            with bars.phase("deliver", options.events) as bar:

                async def has_all_events() -> bool:
                    bar.update(len(receiver.arrived))
                    return await completed(client) >= options.events

                await until(
                    has_all_events, "all events arrived", timeout_s=120 + options.events / 50
                )
            seconds = trio.current_time() - began
            (row,) = await client.hooks.metrics(HANDLER)
            state = await cluster.until_converged(*cluster.nodes)
        nursery.cancel_scope.cancel()
    outcome = Outcome()
    outcome.checks = [
        *check(options.events, receiver.arrived, receiver.denied),
        Check("no dead letter", row["dead_letters"] == 0, f"{row['dead_letters']}"),
        _check_memory(memory.peaks, options.node_bytes_max),
        Check("one state", True, state["digest"][:16]),
    ]
    outcome.statistics = [
        ("events", f"{options.events:,}, delivered in {seconds:.0f} s once the receiver was back"),
        ("refused", f"{refused:,} requests in {options.downtime_s:.0f} s, then one in so many: "
                    f"{receiver.refused - refused:,} refused, {receiver.denied.total():,} denied"),
    ]  # fmt: skip
    return outcome


def check(events: int, arrived: Sequence[int], denied: Mapping[int, int]) -> list[Check]:
    """Check that nothing is lost, each key is in order, and every redelivery is explained."""
    times = Counter(arrived)
    lost = events - len(times)
    unexplained = [number for number, count in times.items() if count > 1 + denied.get(number, 0)]
    newest: dict[int, int] = defaultdict(lambda: -1)
    disordered = 0
    for number in dict.fromkeys(arrived):
        disordered += number < newest[number % KEYS]
        newest[number % KEYS] = number
    return [
        Check("each event arrived", lost == 0, f"{lost} of {events:,} did not"),
        Check("each key in order", disordered == 0, f"{disordered} events after a later one"),
        Check(
            "again only what was denied",
            not unexplained,
            f"{sum(times.values()) - len(times):,} came again, {len(unexplained)} of them unasked",
        ),
    ]


def hosts(cluster: RealCluster) -> list[Child]:
    """Return the child processes of the nodes."""
    found: list[Child] = []
    for node in cluster.nodes.values():
        if node.running:
            file = Path(f"/proc/{node.pid}/task/{node.pid}/children")
            pids = file.read_text().split() if file.exists() else []
            found += [Child(f"child {node.label}/{pid}", int(pid)) for pid in pids]
    return found


def _check_memory(peaks: Mapping[str, int], limit: int) -> Check:
    name, peak = max(peaks.items(), key=lambda item: item[1])
    return Check("memory is bounded", peak <= limit, f"{name}: {peak / MIB:.0f} MiB at most")


async def completed(client: Client) -> int:
    """Return the number of events that the cluster counts as delivered."""
    (row,) = await client.hooks.metrics(HANDLER)
    return int(row["completed"])


def main(
    events: Annotated[int, typer.Option("--events", min=1_000, help="Event count.")] = 200_000,
    gone: Annotated[float, typer.Option("--gone", help="Seconds without the receiver.")] = 60.0,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Publish a burst while a webhook's receiver is down.

    Check that every event arrives in order once it is back, despite occasional failures, and that
    memory use stays bounded.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, Options(events=events, downtime_s=gone), bars)

    run_proof("three nodes, and a receiver that comes and goes", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
