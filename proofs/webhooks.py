"""Deliveries to 10,000 endpoints while the leader is killed repeatedly.

The endpoints get a few events each, one after another, and some get another one at a growing delay.
So kills and new events hit every stage: waking, joining, sending, checkpointing and leaving. A few
endpoints get events all the time, and some requests fail. An event may arrive twice after a kill.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from random import Random
from typing import Annotated, Final, NamedTuple

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.processes import RealCluster
from tests.harness.servers.endpoints import SETTINGS, for_each, number_of, serve_endpoints, url_of
from tremula.client import Client
from tremula.client.effects import publish

KEYS: Final = ("a", "b", "a")  # of an endpoint's first events
BUSY_ENDPOINTS: Final = 5
BATCH: Final = 200
UNDELIVERED_SHARE: Final = 0.15  # publishing waits, so that the kills are spread over the work
FAILING: Final = 0.02
STALLED_S: Final = 120
WEBHOOK: Final = {"retry_pauses": ["100ms"], "on_failure": "block"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size of the run."""

    endpoints: int = 10_000
    kills: int = 6


class Event(NamedTuple):
    """An event, or its arrival at an endpoint."""

    endpoint: int
    key: str
    number: int  # in the order of publishing


@dataclass(slots=True)
class Receiver:
    """Records the requests that it accepts."""

    arrivals: list[Event] = field(default_factory=list)
    delivered: set[int] = field(default_factory=set)
    refused: int = 0
    random: Random = field(default_factory=lambda: Random(0))

    def respond(self, head: bytes, body: bytes) -> int:
        if self.random.random() < FAILING:
            self.refused += 1
            return 500
        key, number = json.loads(body)["data"].split()
        self.arrivals.append(Event(number_of(head), key, int(number)))
        self.delivered.add(int(number))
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
    receiver, events = Receiver(), plan(options)
    async with trio.open_nursery() as servers:
        port = await servers.start(serve_endpoints, receiver.respond)
        cluster = RealCluster(folder, settings=SETTINGS)
        async with cluster, cluster.client(timeout_ms=120_000) as client:
            with bars.phase("create webhooks", options.endpoints) as bar:

                async def create(number: int) -> None:
                    url, pattern = url_of(port, number), f"customers.{number}.>"
                    await client.webhooks.create(url, pattern, WEBHOOK, name=f"c{number}")
                    bar.update(number)

                await for_each(range(options.endpoints), create)
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_kill_leaders, cluster, receiver, len(events), options.kills)
                await _publish(client, events, receiver, bars)
            with bars.phase("deliver the rest"):
                await receiver.wait_for(len(events))
            seconds = trio.current_time() - began
            state = await cluster.until_converged()
        servers.cancel_scope.cancel()
    outcome = Outcome()
    outcome.checks = [
        *check(events, receiver.arrivals),
        Check("one state", True, state["digest"][:16]),
    ]
    again = len(receiver.arrivals) - len(receiver.delivered)
    outcome.statistics = [
        ("events", f"{len(events):,} to {options.endpoints:,} endpoints in {seconds:.0f} s"),
        ("faults", f"{options.kills} leaders killed, {receiver.refused:,} requests refused"),
        ("duplicates", f"{again:,}"),
    ]
    return outcome


async def _publish(client: Client, events: Sequence[Event], receiver: Receiver, bars: Bars) -> None:
    remaining, undelivered_max = iter(events), int(UNDELIVERED_SHARE * len(events))
    with bars.phase("publish and kill leaders", len(events)) as bar:
        while batch := list(islice(remaining, BATCH)):
            await client.publish_batch(
                publish(f"customers.{endpoint}.paid", f"{key} {number}", key=key)
                for endpoint, key, number in batch
            )
            bar.update(len(receiver.delivered))
            assert await receiver.wait_for(batch[-1].number - undelivered_max), "deliveries stopped"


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


def main(
    endpoints: Annotated[int, typer.Option("--endpoints", min=1, help="Webhook count.")] = 10_000,
    kills: Annotated[int, typer.Option("--kills", min=0, help="Leaders to kill.")] = 6,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Send events to many endpoints while the leader is killed repeatedly.

    Check that no event is lost or misdirected, and that each key stays in order.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, Options(endpoints=endpoints, kills=kills), bars)

    run_proof("three nodes and many endpoints, the leader killed repeatedly", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
