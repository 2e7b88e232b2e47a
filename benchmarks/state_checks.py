"""Measure what the checks of the stored data cost, against a checkout without them.

    ./dev bench state-checks /tmp/released --megabytes 100

See README.md.
"""

from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from statistics import median

import trio
import typer

from benchmarks.compare import PAIRS, our_processes, ours, paused
from benchmarks.peers.queues.servers import tree_cpu_seconds
from cluster.core.storage.comparison import PASS_EVERY_S, SLICE_EVERY_S
from tests.harness.cleanup import scratch_folder
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tremula import put

PUTS = PAIRS["etcd"]["put, 64 in flight on 1"].ours
FIGURES = {"/s": "puts per second", "p99": "p99 in ms", "us": "CPU time per put in us"}
VALUE = bytes(1_000)
BATCH = 200
IDLE_S = 5 * SLICE_EVERY_S


async def fill(cluster: RealCluster, megabytes: int) -> None:
    path = trio.Path(cluster.nodes["a"].data_dir / "state.db")
    numbers: Iterator[int] = count()
    async with cluster.client(await cluster.leader()) as client:
        while (await path.stat()).st_size < megabytes * 1_000_000:
            await client.batch([put(f"rows/{next(numbers):08}", VALUE) for _ in range(BATCH)])


async def idle_shares(clusters: list[RealCluster]) -> list[float]:
    """Return the share of a core that the busiest node of each cluster uses."""
    before = {pid: tree_cpu_seconds(pid) for pid in our_processes(*clusters)}
    await trio.sleep(IDLE_S)
    return [
        max(tree_cpu_seconds(pid) - before[pid] for pid in our_processes(cluster)) / IDLE_S
        for cluster in clusters
    ]


async def measure(folder: Path, checkout: Path, megabytes: int, rounds: int) -> None:
    async with AsyncExitStack() as stack:
        first_pass_at, clusters = trio.current_time() + PASS_EVERY_S + SLICE_EVERY_S, []
        for label, root in (("this", ROOT), ("other", checkout)):
            source = {"PYTHONPATH": str(root), "PYTHONSAFEPATH": "1"}
            cluster = RealCluster(folder / label, environment=source)
            clusters.append(await stack.enter_async_context(cluster))
            await fill(cluster, megabytes)
        await trio.sleep_until(max(first_pass_at, trio.current_time() + SLICE_EVERY_S))
        this, other = await idle_shares(clusters)
        print(f"idle: {this:.1%} and {other:.1%} of a core", flush=True)
        results: tuple[list[dict[str, float]], ...] = [], []
        for number in range(rounds):
            for turn in (number % 2, 1 - number % 2):
                with paused(our_processes(clusters[1 - turn])):
                    await clusters[turn].leader()
                    found = await trio.to_thread.run_sync(ours, clusters[turn], PUTS, SLICE_EVERY_S)
                results[turn].append(found)
    for key, title in FIGURES.items():
        ratios = [mine[key] / theirs[key] for mine, theirs in zip(*results, strict=True)]
        this, other = (median(found[key] for found in side) for side in results)
        print(
            f"{title}: {this:,.1f} and {other:,.1f},"
            f" ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )


def main(checkout: Path, megabytes: int = 100, rounds: int = 10) -> None:
    with scratch_folder("state-checks-") as folder:
        trio.run(measure, folder, checkout.resolve(), megabytes, rounds)


if __name__ == "__main__":
    typer.run(main)
