"""How many database connections the workers of a Django project take."""

from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from tests.harness.growing_files import complete_lines
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, open_client, submit
from tremula.limits.events import ASYNC_CONCURRENCY_WITH_ORM

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(Postgres.find() is None, reason="Postgres is not installed"),
]
LONG = f"{TIMEOUT_S:.0f}s"
COUNT = """SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend'"""
QUEUES = ("default", "a", "b")
MANAGE = """
import django.core.management
from tests.harness.django_project import settings
settings.INSTALLED_APPS.append("shop")
settings.TASKS["default"]["OPTIONS"] = {"QUEUE_PREFIX": "%s"}
django.core.management.execute_from_command_line()
"""
QUERY = f"""
from django.db import connection
from tests.harness.programs import gated_jobs
def count_connections():
    with connection.cursor() as cursor:
        cursor.execute({COUNT!r})
        return cursor.fetchone()[0]
"""
TASKS = f"""{QUERY}
from asgiref.sync import sync_to_async
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task
@task
async def waits():
    count = await sync_to_async(count_connections)()
    await gated_jobs.wait_at("gate")
    return count
"""
FLOWS = f"""{QUERY}
import asyncio, django, tremula
django.setup()
def step():
    count = count_connections()
    gated_jobs.block_at("gate")
    return count
@tremula.workflow(gated_jobs.QUEUE)
async def flow(run):
    return await run.step("step", step, max_attempts=1)
@tremula.workflow(gated_jobs.QUEUE)
async def fan(run):
    return max(await asyncio.gather(*(run.step("step", step, max_attempts=1) for _ in range(15))))
"""


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with Postgres() as server:
        yield server


@pytest.fixture
def client(endpoint: str) -> Iterator[Client]:
    with open_client(endpoint) as client:
        yield client


@pytest.fixture
def variables(server: Postgres, tmp_path: Path) -> dict[str, str]:
    return {
        "DATABASE_URL": server.create_database(),
        "DJANGO_SETTINGS_MODULE": "tests.harness.django_project.settings",
        "GATES": str(tmp_path),
        "GATED_QUEUE": tmp_path.name,
    }


def open_gate_after(count: int, folder: Path) -> None:
    record = folder / "gate.begun"
    until_sync(lambda: record.exists() and len(complete_lines(record)) >= count)
    (folder / "gate").touch()


def wait_for_closed_connections(database: str) -> None:
    with psycopg.connect(database, autocommit=True) as connection:
        until_sync(lambda: connection.execute(COUNT).fetchone() == (1,))


@pytest.mark.parametrize("flags", [[], ["--threads"]], ids=["processes", "threads"])
def test_the_queues_of_a_worker_share_one_limit(
    client: Client, endpoint: str, tmp_path: Path, variables: dict[str, str], flags: list[str]
) -> None:
    """Beyond it, each queue still runs one task, so that none starves."""
    prefix = f"{tmp_path.name}."
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "tasks.py").write_text(TASKS)
    (tmp_path / "manage.py").write_text(MANAGE % prefix)
    tasks = [submit(prefix + queue, "shop.tasks.waits", {}) for queue in QUEUES]
    handles = client.submit_many(tasks * 20)
    running_max = ASYNC_CONCURRENCY_WITH_ORM + len(QUEUES)
    with WorkerProcess(endpoint, tmp_path, "manage.py", "tremula_worker", *flags, **variables):
        open_gate_after(ASYNC_CONCURRENCY_WITH_ORM + 2, tmp_path)
        counts = [each.wait(timeout=LONG)["value"] for each in handles]
        # The server still lists a connection for a moment after it was closed.
        assert max(counts) <= 2 * running_max
        wait_for_closed_connections(variables["DATABASE_URL"])


@pytest.mark.parametrize(("name", "runs", "processes"), [("flow", 60, 1), ("fan", 10, 2)])
def test_the_steps_of_runs_have_that_limit_and_close_their_connections(
    client: Client,
    endpoint: str,
    tmp_path: Path,
    variables: dict[str, str],
    name: str,
    runs: int,
    processes: int,
) -> None:
    """Each sync step has a thread, and so a connection."""
    (tmp_path / "flows.py").write_text(FLOWS)
    handles = client.submit_many([submit(tmp_path.name, name)] * runs)
    with WorkerProcess(endpoint, tmp_path, *SUPERVISED, "flows", **variables) as worker:
        worker.wait_for(f"their own limit of {ASYNC_CONCURRENCY_WITH_ORM}")
        open_gate_after(ASYNC_CONCURRENCY_WITH_ORM, tmp_path)
        counts = [each.wait(timeout=LONG) for each in handles]
        assert max(counts) <= 2 * processes * ASYNC_CONCURRENCY_WITH_ORM
        wait_for_closed_connections(variables["DATABASE_URL"])
