"""The result of one workload of a peer, and the cost of an fsync."""

import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.peers.peer_cluster import PeerCluster, machine_busy_seconds

FSYNCS = 50
FSYNC_MS_MAX = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """The result of one run of a workload. `latencies` has one per call, in seconds, sorted."""

    calls: int
    failed: int
    seconds: float
    latencies: Sequence[float]

    def percentile_ms(self, percent: float) -> float:
        if not self.latencies:
            return float("nan")
        position = min(int(len(self.latencies) * percent / 100), len(self.latencies) - 1)
        return self.latencies[position] * 1000

    @property
    def median_ms(self) -> float:
        return statistics.median(self.latencies) * 1000 if self.latencies else float("nan")


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One workload in one round."""

    per_second: float
    p50_ms: float
    client_cores: float = 0.0
    server_cores: float = 0.0
    other_cores: float = 0.0
    failed: int = 0


Workload = Callable[[], Row]


def measure(cluster: PeerCluster, run: Callable[[], Measured], weight: int = 1) -> Row:
    """Run a workload and record its CPU usage. `weight` is the number of operations per call."""
    busy_before = machine_busy_seconds()
    servers_before, client_before = sum(cluster.cpu_seconds()), time.process_time()
    measured = run()
    client = time.process_time() - client_before
    servers = sum(cluster.cpu_seconds()) - servers_before
    others = machine_busy_seconds() - busy_before - client - servers
    return Row(
        per_second=measured.calls * weight / measured.seconds,
        p50_ms=measured.median_ms,
        client_cores=client / measured.seconds,
        server_cores=servers / measured.seconds,
        other_cores=max(others, 0.0) / measured.seconds,
        failed=measured.failed,
    )


def in_memory(folder: Path) -> bool:
    """Return whether `folder` is on an in-memory file system, where fsync is free."""
    best = max(
        (line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()),
        key=lambda mount: len(mount[0]) if folder.is_relative_to(mount[0]) else -1,
    )
    return best[1] in ("tmpfs", "ramfs")


def describe_fsync_cost(folder: Path) -> str:
    """Measure and describe the current cost of an fsync in `folder`.

    Exactly 4 ms indicates a busy machine and not a slow disk: a process that sleeps in fsync may
    not be scheduled again until the next scheduler tick.
    """
    if in_memory(folder.resolve()):
        return f"{folder} is in memory: an fsync costs nothing there, the figures say nothing"
    median_ms = fsync_ms(folder)
    busy = ": this machine is too busy for rates" if median_ms > FSYNC_MS_MAX else ""
    return f"an fsync under {folder} takes {median_ms:.2f} ms{busy}"


def fsync_ms(folder: Path) -> float:
    """Return the median time of a small write with its fsync."""
    times: list[float] = []
    with (folder / "fsync").open("wb", buffering=0) as file:
        for _ in range(FSYNCS):
            began = time.perf_counter()
            file.write(b"x" * 200)
            os.fsync(file.fileno())
            times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000
