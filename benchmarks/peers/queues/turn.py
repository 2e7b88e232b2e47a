"""One turn of one system: submit all jobs, drain the queue, do both at once, then single jobs."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.peers.peer_cluster import machine_busy_seconds
from benchmarks.peers.queues.processes import Programs
from benchmarks.peers.queues.servers import QueueServer
from cluster.bench.latency import percentile

SINGLES = 100
WARM_UP = 200
"""Warm-up jobs. They are not counted, but their rate determines the number of measured jobs."""
JOBS_MAX = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueMeasurement:
    """The measurements of one turn.

    They are jobs per second, the latency from submitting a single job to its start, and the CPU
    time in microseconds per job while submitting, claiming and completing concurrently.
    `other_cores` is the CPU usage of the rest of the machine in that phase.
    """

    jobs: int
    submitted: float
    drained: float
    both: float
    median_ms: float
    p99_ms: float
    servers_us: float
    programs_us: float
    other_cores: float

    @property
    def cpu_us(self) -> float:
        return self.servers_us + self.programs_us


def jobs_for(rate: float, seconds: float) -> int:
    """Return the number of jobs that takes about `seconds` at `rate`, within limits."""
    return int(min(max(rate * seconds, WARM_UP), JOBS_MAX))


def measure_queue(
    server: QueueServer, open_programs: Callable[[], Programs], seconds: float, processes: int
) -> QueueMeasurement:
    """Measure with `processes` submitters and as many workers, for about `seconds` per phase."""
    with server, open_programs() as programs:
        return _measure(server, programs, seconds, processes)


def _measure(
    server: QueueServer, programs: Programs, seconds: float, processes: int
) -> QueueMeasurement:
    programs.start_submitters(processes)
    programs.submit(WARM_UP // processes)
    began = programs.start_workers(processes)
    rate = WARM_UP / (programs.finish() - began)
    each = jobs_for(rate, seconds) // processes
    jobs = each * processes

    with programs.paused_workers():
        began = time.monotonic()
        programs.submit(each)
        submitted = time.monotonic() - began
    began = time.monotonic()
    drained = programs.finish() - began

    before = _cpu_usage(server, programs)
    began = time.monotonic()
    programs.submit(each)
    both = programs.finish() - began
    at_servers, at_programs, busy = (
        now - then for now, then in zip(_cpu_usage(server, programs), before, strict=True)
    )

    to_start = sorted(programs.single_job_latencies(SINGLES))
    programs.finish()
    return QueueMeasurement(
        jobs=jobs,
        submitted=jobs / submitted,
        drained=jobs / drained,
        both=jobs / both,
        median_ms=percentile(to_start, 50) * 1000,
        p99_ms=percentile(to_start, 99) * 1000,
        servers_us=at_servers / jobs * 1e6,
        programs_us=at_programs / jobs * 1e6,
        other_cores=max(busy - at_servers - at_programs, 0) / both,
    )


def _cpu_usage(server: QueueServer, programs: Programs) -> tuple[float, float, float]:
    """Return the CPU seconds of the server, the programs and the whole machine."""
    return server.cpu_seconds()[0], programs.cpu_seconds(), machine_busy_seconds()
