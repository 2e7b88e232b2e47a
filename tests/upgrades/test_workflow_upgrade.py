"""Runs that an earlier release has left in flight continue with this one."""

from pathlib import Path
from typing import Any

import pytest

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.tremula.workflows.workers import LONG, connect
from tests.upgrades import upgraded_flows
from tests.upgrades.older_runs import DEAD, calls_of
from tests.upgrades.releases import begin_runs, restart, worker
from tests.upgrades.upgraded_flows import QUEUE
from tremula import JobFailed, TrioClient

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


@pytest.mark.slow
@pytest.mark.parametrize("version", [11, pytest.param(16, marks=pytest.mark.full)])
async def test_stored_runs_resume_to_the_right_result(tmp_path: Path, version: int) -> None:
    """Release 0.4 was the first with workflows."""
    old = previous_release(tmp_path / "release", version)
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        async with worker(cluster, upgraded_flows, old):
            jobs = await begin_runs(cluster, "upgraded", old)
        await restart(cluster, "a", {})
        async with (
            worker(cluster, upgraded_flows, {}),
            connect(str(cluster.endpoint("a")), None) as client,
        ):
            assert await finish_runs(client, tmp_path, jobs) == EXPECTED


@pytest.mark.slow
async def test_the_timers_of_a_run_of_0_5_continue(tmp_path: Path) -> None:
    """One has fired, and one is pending."""
    old = previous_release(tmp_path / "release", 12)
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        async with worker(cluster, upgraded_flows, old):
            jobs = await begin_runs(cluster, "timed", old)
        await restart(cluster, "a", {})
        async with (
            worker(cluster, upgraded_flows, {}),
            connect(str(cluster.endpoint("a")), None) as client,
        ):
            run = client.job(QUEUE, jobs["timed"])
            await run.signal("go", "yes")
            assert await run.wait(timeout=LONG) == "yes"
    assert calls_of(tmp_path / "timed") == "remind"
