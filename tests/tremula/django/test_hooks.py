"""Hooks that use Django's database connections."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.harness.cli_node import running_node
from tests.harness.processes import RealCluster
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import TIMEOUT_S, until
from tests.harness.worker_processes import WorkerProcess
from tremula import publish

pytestmark = pytest.mark.skipif(Postgres.find() is None, reason="Postgres is not installed")
MODULE = "tests.harness.django_project.receivers"
DROP = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()"""


@pytest.fixture(scope="module")
def database() -> Iterator[str]:
    with Postgres() as server:
        yield server.create_database()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["worker", pytest.param("node", marks=pytest.mark.full)])
async def test_a_dropped_connection_costs_no_attempt(
    database: str, tmp_path: Path, place: str
) -> None:
    """That holds in every thread. A transaction that is left open fails only its own event."""
    variables = {
        "DATABASE_URL": database,
        "DJANGO_SETTINGS_MODULE": "tests.harness.django_project.settings",
    }
    settings = f'[hooks]\nmodules = ["{MODULE}"]' if place == "node" else ""
    async with (
        RealCluster(tmp_path, "a", settings=settings, environment=variables) as cluster,
        cluster.client(timeout_ms=90_000) as client,
    ):

        async def run(hook: str, sql: str) -> str:
            revision = await client.publish(f"sql.{hook}", sql)
            return (await client.wait_handled(hook, revision, timeout="90s")).state

        async def are_deployed() -> bool:
            return len(await client.hooks.list()) == 2

        with ExitStack() as stack:
            if place == "worker":
                (tmp_path / "manage.py").write_text(
                    f"import {MODULE}, django.core.management as m; m.execute_from_command_line()"
                )
                command = "manage.py", "tremula_worker"
                address = str(cluster.endpoint("a"))
                stack.enter_context(WorkerProcess(address, tmp_path, *command, **variables))
            await until(are_deployed)
            assert await run("blocking", "BEGIN") == "dead_letter"
            burst = [publish("sql.blocking", "SELECT 1", key=str(key)) for key in range(20)]
            for revision in await client.publish_all(burst):  # threads connect concurrently
                assert (await client.wait_handled("blocking", revision, timeout="90s")).is_done
            if place == "worker":
                await client.publish("sql.awaited", "SELECT pg_sleep(600)", key="slow")
                assert await run("awaited", "SELECT 1") == "done"
            for hook in ("blocking", "awaited"):
                assert await run(hook, "SELECT 1") == "done"
                with psycopg.connect(database) as connection:
                    assert connection.execute(DROP).fetchall()
                assert await run(hook, "SELECT 1") == "done"


@pytest.mark.slow
@pytest.mark.parametrize("start", ["asyncio.run", "async_to_sync"])
def test_a_program_replaces_dropped_connections(database: str, tmp_path: Path, start: str) -> None:
    """Its loop keeps its executor, and a later test in its process keeps its transaction."""
    variables = {
        "DATABASE_URL": database,
        "DJANGO_SETTINGS_MODULE": "tests.harness.django_project.settings",
    }
    command = "-m", "tests.tremula.django.program", start
    with (
        running_node(tmp_path) as address,
        WorkerProcess(address, tmp_path, *command, **variables) as program,
    ):
        assert program.process.wait(TIMEOUT_S) == 0
