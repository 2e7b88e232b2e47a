"""Measure `cluster usage` and `cluster defrag` on one node, and the latency of writes meanwhile.

./dev bench defrag FOLDER MIB_IN_USE
"""

from __future__ import annotations

import sys
from pathlib import Path

import trio

from tests.harness.free_pages import fill_and_free
from tests.harness.processes import RealCluster
from tremula.client import Client


async def write(client: Client, latencies: list[float]) -> None:
    while True:
        started = trio.current_time()
        await client.put("probe", bytes(100))
        latencies.append(trio.current_time() - started)


async def measure(folder: Path, mib: int) -> None:
    async with RealCluster(folder, ["a"]) as cluster, cluster.client() as client:
        for number in range(mib // 4):  # a quarter in small keys, and a quarter in their events
            await client.request(
                "batch", [[["put", f"small/{number}-{n}/k", bytes(1_000)] for n in range(1_000)]]
            )
        await fill_and_free(client, freed_mib=max(1, mib // 2), kept_mib=mib // 2)
        for command in ("status", "usage", "defrag"):
            latencies: list[float] = []
            started = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, client, latencies)
                await trio.run_process(
                    [sys.executable, "-m", "cluster.cli", command], env=cluster.cli_environment()
                )
                nursery.cancel_scope.cancel()
            latencies.sort()
            p99, longest = latencies[len(latencies) * 99 // 100], latencies[-1]
            print(
                f"{command}: {trio.current_time() - started:.1f} s, {len(latencies)} puts, "
                f"p99 {p99 * 1000:.0f} ms, longest {longest * 1000:.0f} ms"
            )


if __name__ == "__main__":
    trio.run(measure, Path(sys.argv[1]), int(sys.argv[2]))
