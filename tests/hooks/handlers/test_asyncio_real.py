"""asyncio handlers on a real node, with asyncpg on Postgres, aiohttp and httpx."""

import asyncio
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tremula import Closed, JobFailed, Vetoed, job, open_client

DATABASE = """
import os, asyncpg
from tremula import on_shutdown, on_startup

@on_startup
async def connect():
    global pool
    pool = await asyncpg.create_pool(os.environ["DATABASE"], min_size=1)
    await note("open")

@on_shutdown
async def close():
    await note("close")
    await pool.close()

async def note(text):
    await pool.execute("INSERT INTO notes (text) VALUES ($1)", text)
"""
HANDLERS = """
import asyncio, aiohttp, httpx, trio
import _db
from aiohttp import test_utils, web
from tremula import Veto, hook, job

@hook("orders", start="earliest", batch_max=10)
async def orders(context):
    await _db.note("dry run" if context.dry_run else "order")
    await context.client.publish("noted", b"")

@hook()
async def refuses(context):
    raise Veto(await _db.pool.fetchval("SELECT 'not today'"))

@job("q")
async def fetch(context):
    async def respond(request): return web.Response(text="hello")
    async with (
        asyncio.timeout(20), test_utils.RawTestServer(respond) as server,
        aiohttp.ClientSession() as one, httpx.AsyncClient(trust_env=False) as other,
        context.client.lock("fetch"), asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(context.client.put("fetched", "yes"))
        url = str(server.make_url("/"))
        first, second = await asyncio.gather(one.get(url), other.get(url))
        return [await first.text(), second.text]

@job("q", loop="trio")
async def old(context):
    await trio.sleep(0.001)
    return (await context.client.get("fetched")).value.decode()

@job("q", timeout="5m")
async def waits(context):
    try:
        await _db.note("waits")
        await _db.pool.execute("SELECT pg_advisory_xact_lock(1)")
    finally:
        await _db.note("cancelled" if context.cancelled else "finished")
"""
SETTINGS = """
[hooks]
modules = ["hooks"]  # also the name of one of our packages
veto = [{ name = "closed", keys = "closed/", handler_id = "refuses", timeout = "2s" }]
"""
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@pytest.mark.slow
@pytest.mark.costly
async def test_handlers_share_a_pool_until_a_reload_or_stop(
    tmp_path: Path, postgres_url: str
) -> None:
    """Hooks, dry runs and vetoes share a pool, and jobs another. Each closes after its last use."""
    (tmp_path / "_db.py").write_text(DATABASE)
    (tmp_path / "hooks.py").write_text(HANDLERS)
    cluster = RealCluster(tmp_path, "a", settings=SETTINGS, environment={"DATABASE": postgres_url})
    expected: list[str] = []

    def notes() -> list[str]:
        return [text for (text,) in database.execute("SELECT text FROM notes ORDER BY id")]

    async def noted(*texts: str) -> None:
        expected.extend(texts)
        await until(lambda: notes() == expected, lambda: f"{notes()} {cluster.nodes['a'].tail()}")

    with psycopg.connect(postgres_url, autocommit=True) as database:
        database.execute("CREATE TABLE notes (id serial, text text); SELECT pg_advisory_lock(1)")
        async with cluster, cluster.client() as client:
            revision = await client.publish("orders", b"", traceparent=f"00-{TRACE}-{'1' * 16}-01")
            await noted("open", "order")
            async with client.subscribe("noted", start="earliest") as events:
                event = await anext(events)
            assert (event.causation_id, TRACE in str(event.traceparent)) == (revision, True)
            await cluster.cli("hook", "test", "orders", "--against", "1d..", "--run")
            checked = await cluster.cli("hook", "validate", str(cluster.nodes["a"].file))
            assert checked.returncode == 0, checked
            await noted("dry run")
            with pytest.raises(Vetoed, match="not today"):
                await client.put("closed/1", "")
            assert await (await client.submit("q", "fetch")).wait() == ["hello", "hello"]
            assert await (await client.submit("q", "old")).wait() == "yes"
            await noted("open")  # in the process of the jobs
            job = await client.submit("q", "waits")
            await noted("waits")
            await job.cancel()
            await noted("cancelled")

            await client.submit("q", "waits")
            await noted("waits")
            (tmp_path / "hooks.py").write_text(HANDLERS + "# changed")
            await noted("open")
            database.execute("SELECT pg_advisory_unlock(1)")
            await noted("finished", "close", "close")

            (tmp_path / "_db.py").write_text(DATABASE.replace("DATABASE", "MISSING"))
            await cluster.until_logged("a", "callback connect failed")
            await client.publish("orders", b"")
            await noted("order")
            assert await cluster.stop("a") == 0
            assert notes() == [*expected, "close"]


@pytest.mark.slow
def test_a_blocking_worker_runs_asyncio_and_trio_functions(tmp_path: Path) -> None:
    """A function that times out has cleaned up before its attempt fails."""
    cleaned: list[str] = []

    @job("q")
    async def new(job: Any) -> object:
        pause = asyncio.sleep(0.001, "asyncio")  # sleep: needs asyncio
        return [job.progress(50), await pause]

    @job("q", loop="trio")
    async def old(job: Any) -> str:
        await trio.sleep(0.001)  # sleep: needs trio
        return "trio"

    @job("q")
    async def hangs(job: Any) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(await asyncio.sleep(0.01, "cleaned"))  # sleep: slow cleanup

    def work() -> None:
        with suppress(Closed):
            client.work("q", [new, old, hangs])

    with running_node(tmp_path) as address, open_client(address) as client:
        (worker := threading.Thread(target=work)).start()
        assert client.submit("q", "new").wait() == [True, "asyncio"]
        assert client.submit("q", "old").wait() == "trio"
        with pytest.raises(JobFailed, match="no end after"):
            client.submit("q", "hangs", timeout="1s", max_attempts=1).wait()
        assert cleaned == ["cleaned"]
    worker.join(TIMEOUT_S)
