"""One set of scenarios for every database and library, also behind PgBouncer and under gunicorn."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import httpx
import pytest

from tests.harness.cleanup import kill_at_exit
from tests.harness.outbox import (
    Node,
    contents,
    crash_before_deleting,
    drain,
    execute,
    query,
    status,
)
from tests.harness.paths import ROOT
from tests.harness.ports import HOST
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.tremula.outbox.libraries import LIBRARIES, Order, place
from tremula import Client, outbox
from tremula.outbox.identity import OutboxIdentity
from tremula.outbox.table import RelayTable

pytestmark = pytest.mark.slow

OUTCOMES = (False, True, True)  # a rollback, a commit, and a redelivery
SESSION_STATE = {
    "postgresql": """
        SELECT name || setting FROM pg_settings WHERE name <> 'TimeZone' -- Django sets that
        UNION SELECT current_user UNION SELECT pg_listening_channels()
        UNION SELECT statement FROM pg_prepared_statements
        UNION SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
    """,
    "mysql": "SHOW GLOBAL VARIABLES",
    "sqlite": "PRAGMA journal_mode",
}


@pytest.fixture(
    params=["sqlite", "postgres", "pgbouncer", pytest.param("mysql", marks=pytest.mark.full)]
)
def empty_url(request: pytest.FixtureRequest, tmp_path: Any) -> Iterator[str]:
    """A database without tables. After each scenario, its settings must be as before."""
    url = request.getfixturevalue(f"{request.param}_url")
    (tmp_path / "app.db").touch()
    if request.param in ("postgres", "pgbouncer"):
        direct = url.replace(
            str(httpx.URL(url).port), str(request.getfixturevalue("postgres").port)
        )
        alter = f"ALTER DATABASE {url.rpartition('/')[2]} SET"
        execute(
            direct,
            f"{alter} default_transaction_isolation = 'repeatable read'",
            f"{alter} synchronous_commit = off",
        )
        execute(url, "LOAD 'plpgsql'")  # it adds settings
    state = SESSION_STATE[url.partition(":")[0]]
    before = set(query(url, state))
    yield url
    assert set(query(url, state)) == before


def test_commit_rollback_and_relay_crash(client: Client, empty_url: str, topic: str) -> None:
    """Each library's committed row arrives once."""
    outbox.Table(empty_url).create()
    libraries = LIBRARIES[empty_url.partition(":")[0]]
    for number, library in enumerate(libraries):
        for commits in OUTCOMES:
            place(library, empty_url, Order(topic, number, commits))
            assert status(empty_url).backlog == number + commits, library
    crash_before_deleting(client, empty_url)
    drain(client, empty_url)
    assert contents(client, topic) == [*range(len(libraries))]


def test_concurrent_start(empty_url: str) -> None:
    """All starts succeed, with and without the tables."""
    barrier = Barrier(20)

    def start(_: int) -> None:
        barrier.wait(TIMEOUT_S)
        outbox.Table(empty_url).create()

    with ThreadPoolExecutor(barrier.parties) as threads:
        list(threads.map(start, range(2 * barrier.parties)))


@pytest.mark.parametrize(
    "empty_url",
    [
        pytest.param("pgbouncer", marks=pytest.mark.slow),
        *[pytest.param(name, marks=pytest.mark.full) for name in ("sqlite", "postgres", "mysql")],
    ],
    indirect=True,
)
@pytest.mark.parametrize("threads", [1, 4], ids=["sync", "threaded"])
def test_django_under_gunicorn(
    node: Node, client: Client, empty_url: str, topic: str, threads: int
) -> None:
    """Two workers start concurrently, and the one with the active relay is killed."""
    listener = socket.create_server((HOST, 0))
    flags = f"--bind fd://{listener.fileno()} --workers 2 --threads {threads} --timeout 0"
    flags += " --no-control-socket"
    variables = {
        "DATABASE_URL": empty_url,
        "TREMULA_ENDPOINTS": node.endpoint,
        "TREMULA_TOKEN": node.token,
    }
    server = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "gunicorn",
            *flags.split(),
            "tests.tremula.outbox.web:create_application()",
        ],
        cwd=ROOT,
        env={**os.environ, **variables},
        pass_fds=[listener.fileno()],
        start_new_session=True,
    )
    kill_at_exit(server.pid)
    site = f"http://{HOST}:{listener.getsockname()[1]}/{topic}"
    http = httpx.Client(timeout=TIMEOUT_S, trust_env=False, headers={"Connection": "close"})

    def order(number: int) -> None:
        for commits in OUTCOMES if number % 2 else [False]:
            http.get(f"{site}/{number}/{commits:d}").raise_for_status()

    with listener, server, http, ThreadPoolExecutor(4) as pool, RelayTable(empty_url) as table:
        try:
            list(pool.map(order, range(12)))
            election = OutboxIdentity(client, table).election
            until_sync(election.leader)
            leader = election.leader()
            os.kill(int(leader.value.split()[1]), signal.SIGKILL)
            client.delete(leader.key)  # saves waiting for its lease
            list(pool.map(order, range(12, 24)))
            until_sync(lambda: not table.status().backlog)
        finally:
            os.killpg(server.pid, signal.SIGKILL)
    assert sorted(contents(client, topic)) == [*range(1, 24, 2)]
