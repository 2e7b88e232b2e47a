"""The job queues to measure.

Each uses the settings that its documentation recommends for many short jobs, except any that could
lose a job.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.queues.servers import PostgresServer, RedisServer


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """A job queue. Its programs are in programs/."""

    name: str
    title: str
    packages: tuple[str, ...]
    server: type[RedisServer | PostgresServer]
    settings: str
    worker_options: tuple[str, ...] = ()


SYSTEMS: Mapping[str, System] = {
    system.name: system
    for system in (
        System(
            name="rq",
            title="RQ",
            packages=("rq", "redis"),
            server=RedisServer,
            settings="appendfsync always, SimpleWorker, enqueue_many, result_ttl 0",
        ),
        System(
            name="celery",
            title="Celery",
            packages=("celery", "redis"),
            server=RedisServer,
            settings="appendfsync always, acks_late, prefetch 128, results ignored",
            worker_options=("--pool", "solo"),
        ),
        System(
            name="procrastinate",
            title="procrastinate",
            packages=("procrastinate", "psycopg"),
            server=PostgresServer,
            settings="fsync on, 10 jobs at a time, pool of 12, batch_defer, ended jobs deleted",
        ),
    )
}


class PackagesNotInstalled(PeerNotInstalled):
    """The Python environment for the programs is missing, or lacks a required package."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return (
            f"{self.problem}. Make a venv for the job queues and name its Python with --binary:"
            " benchmarks/peers/queues/README.md has the commands"
        )


def find_python(named: str | None, systems: list[System]) -> tuple[str, dict[str, str]]:
    """Return the Python that runs these systems' programs, and its package versions."""
    python = named or sys.executable
    packages = sorted({package for system in systems for package in system.packages})
    script = (
        "import json, sys; from importlib.metadata import version;"
        "print(json.dumps({name: version(name) for name in sys.argv[1:]}))"
    )
    try:
        found = subprocess.run(
            [python, "-c", script, *packages], capture_output=True, text=True, check=False
        )
    except OSError as error:
        raise PackagesNotInstalled(
            f"there is no such Python: {python} ({error.strerror})"
        ) from error
    if found.returncode:  # the last word of the error is the package's name
        raise PackagesNotInstalled(f"{python} has no package {found.stderr.split()[-1]}")
    return python, json.loads(found.stdout)
