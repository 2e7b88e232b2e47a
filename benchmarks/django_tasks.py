"""Compare Django tasks through Tremula with the database backend of django-tasks.

    pip install django-tasks-db
    cluster dev --quiet --data /tmp/bench --fresh -- python -m benchmarks.django_tasks

Both use one project on one Postgres, with fsync and persistent connections. Threads enqueue a
backlog, and then `manage.py` workers run it. The run is timed from the first start to the last end
that the backend recorded, so neither start-up nor the database backend's polling counts.
"""

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

import django
from django.db import connection

from tests.harness.cleanup import kill_at_exit
from tests.harness.servers.databases import Postgres

WORKERS = {
    "default": ["db_worker", "--no-startup-delay"],
    "tremula": ["tremula_worker", "default", "--backend=tremula"],
}
POLL_S = 0.25


def measure(task: Any, options: argparse.Namespace) -> tuple[float, float, float]:
    """Return the tasks per second of enqueueing, of running, and of one after the other."""
    started = time.perf_counter()
    with ThreadPoolExecutor(options.threads) as pool:
        results = list(pool.map(task.enqueue, ["1"] * options.tasks))
    enqueue_s = time.perf_counter() - started
    connection.cursor().execute("ANALYZE")  # a database in production has statistics
    command = [sys.executable, "-m", "django", *WORKERS[task.backend], "--verbosity=0"]
    workers = [
        subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
        for _ in range(options.workers)
    ]
    for worker in workers:
        kill_at_exit(worker.pid)
    for result in reversed(results):
        while result.refresh() or not result.is_finished:
            assert all(worker.poll() is None for worker in workers), "a worker exited"
            time.sleep(POLL_S)
        assert (result.status, result.attempts) == ("SUCCESSFUL", 1), result
    for worker in workers:
        worker.terminate()
        worker.wait()
    first = min(result.started_at for result in results)
    run_s = (max(result.finished_at for result in results) - first).total_seconds()
    return options.tasks / enqueue_s, options.tasks / run_s, options.tasks / (enqueue_s + run_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tasks", type=int, default=1_000)
    parser.add_argument("--threads", type=int, default=8, help="threads that enqueue")
    parser.add_argument("--workers", type=int, default=1, help="worker processes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--query", action="store_true", help="each task runs SELECT 1")
    options = parser.parse_args()
    with Postgres(is_durable=True) as server:
        os.environ["DATABASE_URL"] = server.create_database()
        os.environ["DJANGO_SETTINGS_MODULE"] = "benchmarks.peers.django_settings"
        subprocess.run([sys.executable, "-m", "django", "migrate", "--verbosity=0"], check=True)
        django.setup()
        from tests.harness.django_project.tasks import echo, select

        task = select if options.query else echo
        rounds = [
            [measure(task.using(backend=alias), options) for alias in WORKERS]
            for _ in range(options.rounds)
        ]
    print(f"{'tasks/s':10}{'Tremula':>10}{'database':>10}{'ratio':>8}")
    for column, name in enumerate(("enqueue", "run", "both")):
        theirs, ours = (median(each[system][column] for each in rounds) for system in (0, 1))
        print(f"{name:10}{ours:10,.0f}{theirs:10,.0f}{ours / theirs:8.2f}")


if __name__ == "__main__":
    main()
