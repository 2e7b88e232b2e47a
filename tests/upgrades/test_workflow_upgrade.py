"""Runs that are in flight while nodes and workers are upgraded from earlier releases."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, connect, fails, suspended, working
from tests.upgrades import upgraded_flows
from tests.upgrades.releases import uses_new_entries
from tests.upgrades.upgraded_flows import QUEUE
from tremula import HookContext, JobFailed, Run, TrioClient, hook, workflow

HOLD = "TREMULA__CLUSTER__HOLD_ENTRY_VERSION"
EXPECTED = {
    "waiting": (["yes", "money"], "reserve"),
    "mid_map": (list("abcde"), "drain drain drain drain drain"),
    "dead": ("ship", "charge ship"),
    "compensated": ("dead", "refund"),
    "in_cleanup": ("cancelled", "undo notify"),
    "restarted": ("42", "first second"),
    "without_id": ("yes", "charge"),
    "after_group": (["car", "guide"], "car guide hotel undo"),
    "after_gather": (["car", "guide"], "car guide hotel undo"),
    "after_timeout": ("undo", "hotel undo"),
    "aliased": (30, "quote"),
}
"""The result or the final state of each workflow, and all calls of its steps."""
DEAD = ("dead", "compensated")


@asynccontextmanager
async def worker(cluster: RealCluster, environment: dict[str, str]) -> AsyncIterator[TrioClient]:
    """Run a worker process, and yield a client."""
    endpoint = str(cluster.endpoint("a"))
    with (cluster.folder / "worker.log").open("ab") as log:
        command = [sys.executable, "-P", upgraded_flows.__file__, endpoint]
        process = await trio.lowlevel.open_process(
            command, env=os.environ | environment, stderr=log
        )
    try:
        async with connect(endpoint, None) as client:
            yield client
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def start_runs(client: TrioClient, folder: Path) -> dict[str, int]:
    """Bring a run of each workflow to where it waits or is dead, and return their job ids."""
    runs = {}
    for name in EXPECTED:
        run_id = None if name == "without_id" else "42"
        runs[name] = await client.start_workflow(f"{QUEUE}/{name}", str(folder / name), id=run_id)
    for name, run in runs.items():
        await (fails(run, "no courier") if name in DEAD else suspended(run))
    await runs["in_cleanup"].cancel()
    await until((folder / "in_cleanup").exists)

    async def is_idle() -> bool:
        jobs = await client.queue(QUEUE).find()
        timelines = [await client.job(QUEUE, each).timeline() for each in jobs]
        return all(each["state"] != "running" for each in timelines)

    await until(lambda: len(calls_of(folder / "mid_map").split()) >= 3)
    await until(is_idle)
    return {name: run.id for name, run in runs.items()}


async def finish_runs(client: TrioClient, folder: Path, jobs: dict[str, int]) -> dict[str, Any]:
    """Resume the runs, and return what `EXPECTED` lists."""
    (folder / "repaired").touch()
    runs = {name: client.job(QUEUE, job_id) for name, job_id in jobs.items()}
    for name, run in runs.items():
        await (run.retry() if name in DEAD else run.signal("go", "yes"))
    await client.publish("paid", "unrelated", key="43")
    await client.publish("paid", "money", key="42")
    found = {}
    for name, run in runs.items():
        try:
            result = await run.wait(timeout=LONG)
        except JobFailed:
            result = (await run.timeline())["state"]
        found[name] = (result, calls_of(folder / name))
    return found


def calls_of(file: Path) -> str:
    return " ".join(file.read_text().split()) if file.exists() else ""


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(("0.4", "0.4"), ("0.5", "0.5"), marks=pytest.mark.slow),
        pytest.param(("held", "0.5"), ("confirmed", "0.5"), marks=pytest.mark.slow),
        pytest.param(("0.4", "0.4"), ("held", "0.5"), marks=pytest.mark.full),
        pytest.param(("0.4", "0.4"), ("0.5", "0.4"), marks=pytest.mark.full),
        pytest.param(("0.5", "0.4"), ("0.5", "0.5"), marks=pytest.mark.full),
        pytest.param(("0.5", "0.5"), ("0.5", "0.4"), marks=pytest.mark.full),
        pytest.param(("0.4", "0.5"), ("0.4", "0.5"), marks=pytest.mark.full),
    ],
    ids="+".join,
)
async def test_stored_runs_resume_to_the_right_result(
    tmp_path: Path, before: tuple[str, str], after: tuple[str, str]
) -> None:
    """Each pair is the release of the node and that of the worker."""
    releases = {"0.4": previous_release(tmp_path / "release", 11), "held": {HOLD: "11"}, "0.5": {}}
    first_node, first_worker = before
    second_node, second_worker = after
    async with RealCluster(tmp_path, "a", environment=releases[first_node]) as cluster:
        async with worker(cluster, releases[first_worker]) as client:
            jobs = await start_runs(client, tmp_path)
            if second_node == "confirmed":
                await client.request("upgrade.confirm")
        await cluster.stop("a")
        cluster.nodes["a"].environment = releases.get(second_node, releases["held"])
        await cluster.start("a")
        async with worker(cluster, releases[second_worker]) as client:
            if second_node == "0.5":
                await until(lambda: uses_new_entries(client))
            found = await finish_runs(client, tmp_path, jobs)
    names = set(EXPECTED)
    if second_worker == "0.4":
        names -= {"after_group", "after_timeout", "aliased"}  # bugs of that release
    if (first_worker, second_worker) == ("0.5", "0.4"):
        names.remove("without_id")  # its step is named after `run.id`, which becomes None
    if second_node == "held":
        names.remove("compensated")  # entry version 11 repeats what a 0.4 worker has marked
    assert {name: found[name] for name in names} == {name: EXPECTED[name] for name in names}


@pytest.mark.slow
async def test_timers_pass_between_workers_of_0_5_and_this_release(tmp_path: Path) -> None:
    """Each finishes a run with a fired and a pending timer that the other has begun."""
    old = previous_release(tmp_path / "release", 12)
    async with RealCluster(tmp_path, "a") as cluster:
        job_id = None
        for number, environment in enumerate([old, {}, old]):
            async with worker(cluster, environment) as client:
                if job_id is not None:
                    await client.job(QUEUE, job_id).signal("go", "yes")
                    assert await client.job(QUEUE, job_id).wait(timeout=LONG) == "yes"
                file = tmp_path / str(number)
                run = await client.start_workflow(f"{QUEUE}/timed", str(file))
                await until(file.exists)
                await suspended(run)
                job_id = run.id
    assert calls_of(tmp_path / "0") == calls_of(tmp_path / "1") == "remind"


@pytest.mark.slow
async def test_a_run_waits_for_a_held_upgrade_without_using_attempts(tmp_path: Path) -> None:
    """Entry version 10 has no workflows."""
    (tmp_path / "repaired").touch()
    async with (
        RealCluster(tmp_path, "a", environment={HOLD: "10"}) as cluster,
        worker(cluster, {}) as client,
    ):
        file = str(tmp_path / "calls")
        run = await client.start_workflow(f"{QUEUE}/dead", file, id="42", max_attempts=1)
        await until(lambda: (tmp_path / "worker.log").read_text().count("is postponed") >= 2)
        await client.request("upgrade.confirm")
        assert await run.wait(timeout=LONG) == "ship"
    assert calls_of(tmp_path / "calls") == "charge ship"


@pytest.mark.full
async def test_a_call_waits_for_the_upgrade(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The run is postponed, and does not fail."""

    @hook("doubled")
    def double(context: HookContext, number: int) -> int:
        return 2 * number

    @workflow("calls")
    async def flow(run: Run) -> int:
        return await run.call("double", double, 21)

    async with (
        RealCluster(tmp_path, "a", environment={HOLD: "14"}) as cluster,
        working(str(cluster.endpoint("a")), flow) as client,
        client.hook_worker(double),
    ):
        handle = await client.start_workflow(flow, max_attempts=1)
        await until(lambda: "run.call needs the upgrade" in caplog.text)
        await client.request("upgrade.confirm")
        assert await handle.wait(timeout=LONG) == 42
