"""A Django program that runs its own hooks and jobs, and checks their database connections."""

import asyncio
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction

from tests.harness.django_project import receivers
from tremula import (
    AsyncioClient,
    HookContext,
    JobContext,
    hook,
    job,
    open_asyncio_client,
    open_client,
)
from tremula.testing import FakeCluster

LONG = "90s"
DROP = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()"""


@job("sql", max_attempts=1)
def queries(job: JobContext) -> None:
    receivers.query("SELECT 1")


def drop_connections() -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as own:
        assert own.execute(DROP).fetchall()


async def check_hooks(client: AsyncioClient, executor: ThreadPoolExecutor) -> None:
    async def run(name: str, sql: str) -> str:
        revision = await client.publish(f"sql.{name}", sql)
        return (await client.wait_handled(name, revision, timeout=LONG)).state

    async with client.hook_worker(receivers):
        assert await run("awaited", "SELECT 1") == "done"
        asyncio.get_running_loop().set_default_executor(executor)
        for name in ("blocking", "awaited"):
            assert await run(name, "SELECT 1") == "done"
            drop_connections()
            assert await run(name, "SELECT 1") == "done", name
        assert await run("blocking", "BEGIN") == "dead_letter"
        assert await run("blocking", "SELECT 1") == "done"


async def check_jobs(client: AsyncioClient) -> None:
    working = asyncio.create_task(client.work("sql", [queries]))
    for _ in range(2):
        await (await client.submit(queries)).wait(timeout=LONG)
        drop_connections()
    working.cancel()


async def main(executor: ThreadPoolExecutor) -> None:
    async with open_asyncio_client() as client:
        await check_hooks(client, executor)
        await check_jobs(client)
    assert (await asyncio.to_thread(threading.current_thread)).name == "own_0"


def check_that_a_test_keeps_its_transaction() -> None:
    connection.close()
    with FakeCluster() as fake, transaction.atomic():
        fake.client.publish("sql.blocking", "SELECT 1")
        assert fake.run_hooks(receivers.blocking)
        assert connection.in_atomic_block


def check_that_a_test_may_share_its_connection() -> None:
    shared = connections["default"]
    shared.inc_thread_sharing()

    @hook("shared", max_attempts=1)
    def borrows(context: HookContext) -> None:
        connections["default"] = shared
        receivers.query("SELECT 1")

    with open_client() as client, client.hook_worker(borrows), transaction.atomic():
        client.call(borrows, timeout=LONG)
        receivers.query("SELECT 1")


if __name__ == "__main__":
    own_executor = ThreadPoolExecutor(1, "own")
    if sys.argv[1] == "async_to_sync":  # `sync_to_async` then uses this thread
        async_to_sync(main)(own_executor)
    else:
        asyncio.run(main(own_executor))
    assert all(thread.name != "own_0" for thread in threading.enumerate())
    check_that_a_test_keeps_its_transaction()
    check_that_a_test_may_share_its_connection()
