"""Nothing begins in a supervised process after a sync function was interrupted there."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.conformance.outcomes import LONG, PATIENT
from tests.harness.cli_node import running_node
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, open_client

pytestmark = pytest.mark.slow
APP = "tests.conformance.ledger"


@pytest.fixture(scope="module")
def url(postgres: Postgres) -> str:
    found = postgres.create_database()
    with psycopg.connect(found) as connection:
        connection.execute("CREATE TABLE ledger(id serial, line text)")
        connection.execute("CREATE TABLE numbers(number int PRIMARY KEY)")
    return found


@pytest.fixture
def database(url: str) -> Iterator[Any]:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("DELETE FROM ledger; DELETE FROM numbers")
        yield connection


@pytest.fixture(scope="module", params=["supervised", "node"])
def client(request: Any, url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    folder = tmp_path_factory.mktemp("node")
    settings = f'[hooks]\nmodules = ["{APP}"]\n{PATIENT}' if request.param == "node" else ""
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("LEDGER_URL", url)
        address = stack.enter_context(running_node(folder, settings))
        if request.param == "supervised":
            stack.enter_context(WorkerProcess(address, folder, *SUPERVISED, APP))
        yield stack.enter_context(open_client(address))


def column(database: Any, query: str) -> list[Any]:
    return [value for (value,) in database.execute(query)]


def committed(database: Any) -> list[str]:
    """Return the first lines. On a busy machine, a whole transfer may time out and be repeated."""
    return until_sync(lambda: column(database, "SELECT line FROM ledger ORDER BY id LIMIT 2"))


def test_a_timeout_inside_the_driver_loses_no_row(client: Client, url: str, database: Any) -> None:
    """The interrupted connection would refuse every later query."""
    waiters: set[int] = set()

    def has_another_process_tried() -> bool:
        waiters.update(column(database, "SELECT pid FROM pg_locks WHERE NOT granted"))
        return len(waiters) > 1

    for number in range(2):
        client.publish("rows", number)
    until_sync(lambda: column(database, "SELECT count(*) FROM numbers") == [2])
    with psycopg.connect(url) as migration:
        migration.execute("LOCK TABLE numbers")
        for number in range(2, 22):
            client.publish("rows", number)
        until_sync(has_another_process_tried)
    until_sync(lambda: column(database, "SELECT count(*) FROM numbers") == [22])


@pytest.mark.parametrize("name", ["in_hook", "in_batch"])
def test_a_hooks_retry_commits_no_half(
    client: Client, database: Any, name: str, tmp_path: Path
) -> None:
    """`Stopped` has skipped the rollback."""
    client.publish(name, {"mark": str(tmp_path / "mark")})
    assert committed(database) == ["debit", "credit"]


@pytest.mark.parametrize("name", ["in_job", "in_step", "in_step_on_asyncio", "in_compensation"])
def test_a_jobs_retry_commits_no_half(
    client: Client, database: Any, name: str, tmp_path: Path
) -> None:
    """A run moves to another process without using an attempt."""
    client.submit("ledger", name, {"mark": str(tmp_path / "mark")}).wait(timeout=LONG)
    assert committed(database) == ["debit", "credit"]


def test_the_job_after_a_cancelled_one_commits_no_half(
    client: Client, database: Any, tmp_path: Path
) -> None:
    """A cancellation interrupts as a timeout does."""
    mark = tmp_path / "mark"
    first = client.submit("ledger", "in_job", {"mark": str(mark)}, timeout="1h")
    until_sync(mark.exists)
    first.cancel(grace="2s")
    until_sync(lambda: first.info()["state"] == "cancelled")
    client.submit("ledger", "in_job", {"mark": str(mark)}).wait(timeout=LONG)
    assert committed(database) == ["debit", "credit"]


def test_a_cancelled_run_finishes_its_cleanup_elsewhere(
    client: Client, database: Any, tmp_path: Path
) -> None:
    """Moving to another process does not end it."""
    run = client.submit("ledger", "in_cleanup", {"mark": str(tmp_path / "mark")})
    until_sync(lambda: run.timeline()["entries"])
    run.cancel()
    assert committed(database) == ["debit", "credit"]
