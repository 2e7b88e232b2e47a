"""A run that has cleaned up does not continue unasked, whichever release began it."""

from pathlib import Path
from typing import Any

import pytest

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, connect, fails, suspended
from tests.upgrades import refunding_flows
from tests.upgrades.refunding_flows import QUEUE
from tests.upgrades.releases import begin_runs, restart, worker

pytestmark = pytest.mark.slow
FORCE = "only a forced retry"


async def begin(client: Any, file: Path) -> Any:
    await client.queue(QUEUE).define(lease="1s", backoff=["10ms"])
    handle = await client.start_workflow(f"{QUEUE}/order", str(file))
    await suspended(handle)
    return handle


async def advance(handle: Any, file: Path) -> None:
    await handle.signal("go")
    await until(lambda: "refund" in file.read_text())
    await suspended(handle)


@pytest.mark.parametrize("version", [15, 16])
async def test_a_run_of_an_earlier_release_stops_after_its_cleanup(
    tmp_path: Path, version: int
) -> None:
    """Release 0.8 marked nothing, and 0.9 let such runs continue. A fallback stops no run."""
    old = previous_release(tmp_path / "release", version)
    repaired = tmp_path / "repaired"
    files = {name: tmp_path / name for name in ("refunded", "begun", "fallback", "killed")}
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        async with worker(cluster, refunding_flows, old):
            jobs = await begin_runs(cluster, "refunding", old)
        await restart(cluster, "a", {})
        async with connect(str(cluster.endpoint("a")), None) as client:
            runs = {name: client.job(QUEUE, job_id) for name, job_id in jobs.items()}
            fallback = runs.pop("fallback")
            async with worker(cluster, refunding_flows, {}) as process:
                await advance(runs["begun"], files["begun"])
                await runs["killed"].signal("go")
                await process.wait()
            repaired.touch()
            async with worker(cluster, refunding_flows, {}):
                await fallback.signal("again")
                await fallback.wait(timeout=LONG)
                for name, run in runs.items():
                    await run.signal("again")
                    await fails(run, FORCE)
                    await run.retry()
                    await fails(run, FORCE)
                    assert files[name].read_text().split() == ["charge", "refund"]
                    await run.retry(force=True)
                    await run.wait(timeout=LONG)
    assert files["fallback"].read_text().split() == ["charge", "default", "bill", "book", "ship"]


async def test_a_run_that_has_continued_under_0_9_stops(tmp_path: Path) -> None:
    """It was refunded, and then waited for the packing."""
    file = tmp_path / "continued"
    async with (
        RealCluster(tmp_path, "a") as cluster,
        connect(str(cluster.endpoint("a")), None) as client,
    ):
        async with worker(cluster, refunding_flows, previous_release(tmp_path / "release", 16)):
            handle = await begin(client, file)
            await advance(handle, file)
            (tmp_path / "repaired").touch()
            await handle.signal("again")
            await until(lambda: has_entry(handle, "packed"))
            await suspended(handle)
        async with worker(cluster, refunding_flows, {}):
            await handle.signal("packed")
            await fails(handle, FORCE)
    assert file.read_text().split() == ["charge", "refund"]


async def has_entry(handle: Any, name: str) -> bool:
    return any(name in each["name"] for each in (await handle.timeline())["entries"])
