"""Measure Tremula with `cluster bench jobs` on three nodes started by `cluster dev`.

`cluster dev` runs this module with `CONNECTIONS SECONDS` against the nodes, and it
prints a `QueueMeasurement` as JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.peers.peer_cluster import machine_busy_seconds
from benchmarks.peers.queues.processes import QueueFailed
from benchmarks.peers.queues.servers import tree_cpu_seconds
from benchmarks.peers.queues.turn import SINGLES, WARM_UP, QueueMeasurement, jobs_for
from tests.harness.cleanup import run_program

ROOT = Path(__file__).parents[3]
CLUSTER = (sys.executable, "-m", "cluster.cli")
STARTS_PER_S = 40


def measure_tremula(folder: Path, seconds: float, connections: int) -> QueueMeasurement:
    """Measure a new cluster with `connections` connections that each submit and work."""
    with tempfile.TemporaryDirectory(dir=folder) as data:
        module = "benchmarks.peers.queues.ours"
        program = [sys.executable, "-m", module, str(connections), str(seconds)]
        done = run_program(
            [*CLUSTER, "dev", "--data", data, "--", *program],
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
    if done.returncode:
        raise QueueFailed(f"Tremula could not be measured:\n{done.stderr}")
    return QueueMeasurement(**json.loads(done.stdout))


def _bench(workload: str, *options: object) -> dict[str, Any]:
    command = [*CLUSTER, "bench", "--json", "-w", workload, *map(str, options)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    (result,) = json.loads(done.stdout)["results"]
    return dict(result)


def _measure(connections: int, seconds: float) -> QueueMeasurement:
    both = _bench("jobs", "--connections", connections, "--events", WARM_UP * 10)
    jobs = jobs_for(both["operations_per_s"], seconds)
    options = ("--connections", connections, "--events", jobs)
    submitted, drained = _bench("submit", *options), _bench("work", *options)

    before = _cpu_usage()
    both = _bench("jobs", *options)
    at_nodes, everywhere, elapsed = (
        now - then for now, then in zip(_cpu_usage(), before, strict=True)
    )
    single = _bench("start", "--rate", STARTS_PER_S, "--seconds", SINGLES / STARTS_PER_S)
    return QueueMeasurement(
        jobs=jobs,
        submitted=submitted["operations_per_s"],
        drained=drained["operations_per_s"],
        both=both["operations_per_s"],
        median_ms=single["latency_ms"]["p50"],
        p99_ms=single["latency_ms"]["p99"],
        servers_us=at_nodes / jobs * 1e6,
        programs_us=both["client_cpu_percent"] / 100 * both["elapsed_s"] / jobs * 1e6,
        other_cores=max(everywhere, 0) / elapsed,
    )


def _cpu_usage() -> tuple[float, float, float]:
    """Return the CPU seconds of the nodes and of unrelated processes, and the current time.

    The nodes, like this process, are children of `cluster dev`.
    """
    measured, mine = tree_cpu_seconds(os.getppid()), tree_cpu_seconds(os.getpid())
    return measured - mine, machine_busy_seconds() - measured, time.monotonic()


if __name__ == "__main__":
    print(json.dumps(asdict(_measure(int(sys.argv[1]), float(sys.argv[2])))))
