"""Measure a million finished runs: their size, searches, rates beside them, and trimming.

    ./dev bench kept-runs [--runs 1000000] [--rounds 5]

See README.md.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from statistics import median
from time import perf_counter
from uuid import uuid4

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from cluster.core.machine.state import connected, open_state
from pubsub.group_state import job_retention
from tests.harness.processes import RealCluster
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client

APPLICATION = """
from tremula import job, workflow
@job("mail")
async def notify(job):
    pass
@workflow("orders")
async def fulfil(run, order):
    for name in ("reserve", "charge", "ship"):
        await run.step(name, answer, order)
    return {"order": order, "shipped": True}
async def answer(order):
    return {"order": order, "ok": True}
"""
CALLERS = 64
JOBS, RUNS = 4_000, 640  # in one round, but at most a quarter of the finished runs
SEARCHES = 200
LARGE_BUDGET = 2**40
# Copies have negative ids, so that they are the oldest, and keys in no order, like those of orders.
KEY = "printf('%08x', copy * 2654435761 % 4294967296)"
COPIED = {
    "id": "-copy",
    "run": "-copy",
    "unique_key": f"'fulfil/' || {KEY}",
    "tag": f"'pay-' || {KEY}",
    "promised_ms": "-copy",
    "ended_ms": "ended_ms - copy",
}


def copy_run(path: Path, run_id: int, copies: int) -> None:
    """Fill the state of a stopped node. Running the copies would take an hour."""
    with closing(open_state(path)) as state, state:
        state.pragma("cache_size", -1_000_000)
        tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND"
        tables += " (name LIKE 'workflow%' OR name IN ('jobs', 'job_contents', 'job_notes',"
        tables += " 'job_tags', 'job_retention', 'job_ready_times'))"
        for (table,) in state.execute(tables).fetchall():
            columns = [row[1] for row in state.execute(f"PRAGMA table_info({table})")]
            if owner := next((each for each in ("run", "id") if each in columns), None):
                state.execute(
                    "WITH RECURSIVE copies(copy) AS (SELECT ? UNION ALL SELECT copy - 1 FROM copies"
                    " WHERE copy > 1),"
                    f" rows AS MATERIALIZED (SELECT * FROM {table} WHERE {owner} = ?)"
                    f" INSERT INTO {table} SELECT {', '.join(COPIED.get(c, c) for c in columns)}"
                    " FROM copies CROSS JOIN rows",
                    (copies, run_id),
                )
        state.execute(
            "UPDATE job_queues SET (jobs, ended, bytes) ="
            " (SELECT count(*), count(*), coalesce(sum(size_bytes), 0) FROM jobs"
            " WHERE group_id = job_queues.group_id);"
            "UPDATE job_budget SET (id_bytes, details_bytes) ="
            " (SELECT sum(id_bytes), sum(details_bytes) FROM job_retention)"
        )


def record_sizes(label: str, path: Path) -> None:
    """Compare the pages of the tables of jobs and runs with what the budget has counted."""
    with closing(open_state(path)) as state:
        stored = state.execute(
            "SELECT total(pgsize) FROM dbstat('main', 1) JOIN sqlite_schema USING(name)"
            " WHERE tbl_name LIKE 'job%' OR tbl_name LIKE 'workflow%'"
        ).get
        budget = job_retention.load_budget(state)
        count = state.execute("SELECT count(*) FROM jobs").get
    counted = budget.id_bytes + budget.details_bytes
    record(f"the size of {label}", "bytes", stored / count, counted / count, "the budget's count")


@asynccontextmanager
async def serve(folder: Path, runs: int) -> AsyncIterator[Client]:
    """Start a node that has this many finished runs, and its worker."""
    await trio.Path(folder).mkdir()
    await trio.Path(folder, "app.py").write_text(APPLICATION)
    async with RealCluster(folder, names=("a",)) as cluster, cluster.client() as client:
        await client.request("job.set_budget", [LARGE_BUDGET])
        command = (str(cluster.endpoint("a")), folder, *SUPERVISED, "app")
        with WorkerProcess(*command) as worker:
            worker.wait_for("running up to")
            run_id = await fulfil(client)
            if runs:
                await cluster.stop("a")
                copy_run(cluster.nodes["a"].data_dir / "state.db", run_id, runs - 1)
                record_sizes("a run", cluster.nodes["a"].data_dir / "state.db")
                await cluster.start("a")
                await cluster.leader()
            yield client
        if runs:
            await cluster.stop("a")
            record_sizes("a trimmed run", cluster.nodes["a"].data_dir / "state.db")


async def fulfil(client: Client) -> int:
    order = uuid4().hex[:12]
    run = await client.start_workflow("orders/fulfil", order, id=order, tags=[f"pay-{order}"])
    await run.wait()
    return run.id


async def notify(client: Client) -> None:
    await (await client.submit("mail", "notify")).wait()


async def rate_of(work: Callable[[Client], Awaitable[object]], client: Client, count: int) -> float:
    async def repeat() -> None:
        for _ in range(count // CALLERS):
            await work(client)

    began = perf_counter()
    async with trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(repeat)
    return count // CALLERS * CALLERS / (perf_counter() - began)


async def compare_rates(label: str, empty: Client, full: Client, runs: int, rounds: int) -> None:
    for name, work, count in (
        ("jobs", notify, min(JOBS, runs // 4)),
        ("runs", fulfil, min(RUNS, runs // 4)),
    ):
        for _ in range(rounds):
            alone, beside = await rate_of(work, empty, count), await rate_of(work, full, count)
            record(f"{name} {label}", "/s", beside, alone, "an empty node")


async def time_searches(client: Client, runs: int) -> None:
    for prefix in ("", "pay-"):
        times_ms = []
        for copy in range(1, runs, runs // SEARCHES):
            began = perf_counter()
            story = await client.hooks.story(f"{prefix}{copy * 2654435761 % 2**32:08x}")
            times_ms.append((perf_counter() - began) * 1000)
            assert -copy in [job["id"] for job in story["jobs"]]
        kind = "tag" if prefix else "id"
        record(f"a search by {kind}", "ms", median(times_ms))


async def time_trimming(client: Client, runs: int, path: Path) -> None:
    def has_journals() -> bool:
        with connected(path, is_secondary=True) as state:
            return bool(state.execute("SELECT EXISTS(SELECT 1 FROM workflow_tasks)").get)

    await client.request("job.set_budget", [0])
    began, times_ms = perf_counter(), []
    while (await client.request("job.budget"))["trimmed"] < runs - 1 or has_journals():
        for _ in range(20):
            sent = perf_counter()
            await client.put("probe", b"x")
            times_ms.append((perf_counter() - sent) * 1000)
            await trio.sleep(0.005)
    record("trimming them all", "s", perf_counter() - began)
    record("the longest write meanwhile", "ms", max(times_ms))


async def run(root: Path, runs: int, rounds: int) -> None:
    async with AsyncExitStack() as stack:
        full = await stack.enter_async_context(serve(root / "full", runs))
        empty = await stack.enter_async_context(serve(root / "empty", 0))
        await time_searches(full, runs)
        await compare_rates("beside them", empty, full, runs, rounds)
        used = await full.request("job.budget")
        await full.request("job.set_budget", [used["id_bytes"] + used["details_bytes"]])
        await compare_rates("with a full budget", empty, full, runs, rounds)
        await time_trimming(full, runs, root / "full" / "data-a" / "state.db")


def main(runs: int = 1_000_000, rounds: int = 5) -> None:
    with benchmark("kept-runs") as folder:
        trio.run(run, folder, runs, rounds)


if __name__ == "__main__":
    typer.run(main)
