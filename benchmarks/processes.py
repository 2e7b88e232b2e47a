"""Measure a worker's memory and the time to replace a process, with and without `preload`.

    ./dev bench processes [--release PYTHON]

The applications are one job that imports numpy, and a Django project with the admin. numpy must be
installed, or on PYTHONPATH. `--release` adds the worker of another installation, with its defaults.
"""

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from statistics import median
from typing import Any, NamedTuple

import typer

from benchmarks.peers.queues.servers import tree_cpu_seconds
from tests.harness.cli_node import running_node
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, JobFailed, open_client

PROCESSES = 4
QUIET_S = 0.5  # a worker that uses no processor time for this long has finished its imports
WORK = """
import os, pathlib, time
def work(action):
    if action == "crash":
        os._exit(1)
    if action == "meet":
        pathlib.Path(f"{os.getpid()}.pid").touch()
        while len(list(pathlib.Path().glob("*.pid"))) < %d:
            time.sleep(0.01)
"""
NUMPY = """
import numpy, tremula
@tremula.job("{prefix}default", "app.tasks.run")
def run(job, args: list): work(*args)
"""
DJANGO = """
from django.tasks import task
@task
def run(*args): work(*args)
"""
SETTINGS = """
SECRET_KEY = "benchmark"
CONTRIB = ["admin", "auth", "contenttypes", "messages", "sessions"]
INSTALLED_APPS = [*(f"django.contrib.{{name}}" for name in CONTRIB), "tremula.django", "app"]
SILENCED_SYSTEM_CHECKS = [f"admin.E{{number}}" for number in range(400, 420)]
DATABASES = dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME="app.db"))
BACKEND = "tremula.django.backend.TremulaBackend"
TASKS = dict(default=dict(BACKEND=BACKEND, OPTIONS=dict(QUEUE_PREFIX="{prefix}")))
"""


class Variant(NamedTuple):
    name: str
    python: str
    preload: str = ""


class Worker(NamedTuple):
    process: WorkerProcess
    client: Client
    queue: str

    def submit(self, action: str) -> Any:
        return self.client.submit(self.queue, "app.tasks.run", {"args": [action]}, max_attempts=1)

    def wait_until_quiet(self) -> None:
        before = -1.0
        while (used := tree_cpu_seconds(self.process.process.pid)) > before + 0.02:
            before = used
            time.sleep(QUIET_S)


@contextmanager
def started(address: str, application: str, variant: Variant, concurrency: int) -> Iterator[Worker]:
    prefix = token_hex(4)
    with tempfile.TemporaryDirectory() as name, open_client(address) as client:
        package = Path(name, "app")
        package.mkdir()
        (package / "__init__.py").touch()
        (package / "settings.py").write_text(SETTINGS.format(prefix=prefix))
        entry = DJANGO if application == "Django" else NUMPY.format(prefix=prefix)
        (package / "tasks.py").write_text(WORK % PROCESSES + entry)
        command = [*SUPERVISED, "app.tasks"]
        if application == "Django":
            command = ["-m", "django", "tremula_worker", "--settings=app.settings"]
        with WorkerProcess(
            address,
            Path(name),
            *command,
            f"--concurrency={concurrency}",
            python=variant.python,
            PYTHONPATH=os.environ.get("PYTHONPATH", ""),
            TREMULA_PRELOAD=variant.preload,
        ) as process:
            process.wait_for("running up to")
            yield Worker(process, client, f"{prefix}default")


def memory_mib(worker: Worker) -> float:
    """Return the PSS of all of its processes, after PROCESSES jobs have run at the same time."""
    for each in [worker.submit("meet") for _ in range(PROCESSES)]:
        each.wait(timeout="2m")
    worker.wait_until_quiet()
    rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in worker.process.pids())
    return sum(int(each.partition("\nPss:")[2].split()[0]) for each in rollups) / 1024


def replacement_ms(worker: Worker, crashes: int) -> float:
    """Return the time from the last of some crashes in a row until the next job has completed."""
    worker.wait_until_quiet()
    *_, crash = [worker.submit("crash") for _ in range(crashes)]
    following = worker.submit("nothing")
    with suppress(JobFailed):
        crash.wait(timeout="2m")
    began = time.monotonic()
    following.wait(timeout="2m")
    return 1000 * (time.monotonic() - began)


def main(release: str = "", rounds: int = 5) -> None:
    """Print a table of medians."""
    variants = [Variant("Default", sys.executable), Variant("`preload`", sys.executable, "true")]
    if release:
        variants.append(Variant("Other release", release))
    print("| Application | Setting | Memory | After a crash | After a second one |")
    print("|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder, running_node(Path(folder)) as address:
        for application in ("numpy", "Django"):
            for variant in variants:
                with started(address, application, variant, PROCESSES) as worker:
                    cells = [application, variant.name, f"{memory_mib(worker):.0f} MiB"]
                with started(address, application, variant, 1) as worker:
                    for crashes in (1, 2):
                        delays = [replacement_ms(worker, crashes) for _ in range(rounds)]
                        cells.append(f"{median(delays):,.0f} ms")
                print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    typer.run(main)
