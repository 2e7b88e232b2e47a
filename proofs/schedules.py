"""Thousands of slots while one leader after another is killed.

Three nodes run a hundred one-second schedules while the leader is repeatedly killed with SIGKILL.
At the end the log must have one event per slot, none of them early, and all nodes must agree.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Annotated, Final

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.processes import RealCluster
from tremula.client import Client
from tremula.effects import publish
from tremula.events.event import Event

EVERY_MS: Final = 1_000
TOPIC: Final = "slots"
ELECTED: Final = "hooks.cluster.leader_elected"


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size of the run."""

    slots: int = 10_000
    schedules: int = 100
    lead_s: float = 3.0  # how long each leader lives

    @property
    def times(self) -> int:
        """The number of slots per schedule."""
        return max(1, self.slots // self.schedules)


async def prove(folder: Path, options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    outcome = Outcome()
    async with RealCluster(folder) as cluster, cluster.client() as client:
        expected = await _add(client, options)
        kills = await _kill_leaders(cluster, client, options, bars)
        events = await _read(client, f"{TOPIC}.*")
        elections = len(await _read(client, ELECTED))
        state = await cluster.until_converged(*cluster.nodes)
    outcome.checks = [*check(events, expected), Check("one state", True, state["digest"][:16])]
    late_ms = sorted(event.wall_ms - int(event.headers["slot-ms"]) for event in events)
    outcome.statistics = [
        ("slots", f"{len(expected):,} of {options.schedules} schedules"),
        ("leaders", f"{kills} killed, {elections} elections"),
        (
            "late",
            f"{median(late_ms):.0f} ms at the median, {late_ms[len(late_ms) * 99 // 100]:,} ms at"
            f" the 99th percentile, {late_ms[-1]:,} ms at most",
        ),
    ]
    return outcome


def check(events: Iterable[Event], expected: set[tuple[str, int]]) -> list[Check]:
    """Check that each slot has exactly one event and that none fired early."""
    fired: Counter[tuple[str, int]] = Counter()
    early = 0
    for event in events:
        slot_ms = int(event.headers["slot-ms"])
        fired[event.headers["schedule"], slot_ms] += 1
        early += event.wall_ms < slot_ms
    counted = {
        "missing": len(expected - fired.keys()),
        "not asked for": len(fired.keys() - expected),
        "twice": sum(count > 1 for count in fired.values()),
        "early": early,
    }
    detail = ", ".join(f"{count} {what}" for what, count in counted.items())
    return [Check("each slot once", not any(counted.values()), detail)]


async def _add(client: Client, options: Options) -> set[tuple[str, int]]:
    """Add schedules that fire a fixed number of times, and return all of their slots."""
    expected = set()
    for number in range(options.schedules):
        name = f"s{number}"
        effect = publish(f"{TOPIC}.{name}", b"")
        await client.schedules.add(name, f"{EVERY_MS}ms", effect, times=options.times, missed="all")
        from_ms = (await client.schedules.info(name))["definition"]["timing"]["from_ms"]
        expected |= {(name, from_ms + EVERY_MS * (n + 1)) for n in range(options.times)}
    return expected


async def _kill_leaders(cluster: RealCluster, client: Client, options: Options, bars: Bars) -> int:
    """Kill leaders until all schedules have finished, and return the number of kills."""
    kills = 0

    async def fired() -> int:
        return sum(known["fired"] for known in await client.schedules.list())

    total = options.schedules * options.times
    with bars.phase("slots", total) as bar:
        while (done := await fired()) < total:
            bar.update(done)
            leader = await cluster.leader()
            await cluster.kill(leader)
            kills += 1
            await cluster.leader(other_than=leader)
            await trio.sleep(options.lead_s)
            await cluster.start(leader)
    return kills


async def _read(client: Client, pattern: str) -> list[Event]:
    """Return all events that match a pattern."""
    found: list[Event] = []
    revision = 1
    while True:
        events, revision, newest = await client.read_events(revision, pattern=pattern)
        found += events
        if revision > newest:
            return found


def main(
    slots: Annotated[int, typer.Option("--slots", min=100, help="Total number of slots.")] = 10_000,
    schedules: Annotated[
        int, typer.Option("--schedules", min=1, max=1_000, help="Number of schedules.")
    ] = 100,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Fire schedules every second on three nodes while the leader is killed repeatedly.

    Check that each slot fires once and that none fires early.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, Options(slots=slots, schedules=schedules), bars)

    run_proof("three nodes, their leader killed again and again", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
