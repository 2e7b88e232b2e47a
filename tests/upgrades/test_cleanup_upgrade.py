"""A run keeps the rule for cleanup with which it began, across workers and releases."""

from __future__ import annotations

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
from tests.tremula.workflows.workers import LONG, connect, fails, suspended
from tests.upgrades import refunding_flows
from tests.upgrades.refunding_flows import QUEUE
from tests.upgrades.releases import uses_new_entries

pytestmark = pytest.mark.slow
NEW_DEFAULTS = {"TREMULA_DEFAULTS": "0.9"}


@asynccontextmanager
async def worker(cluster: RealCluster, environment: dict[str, str]) -> AsyncIterator[trio.Process]:
    with (cluster.folder / "worker.log").open("ab") as log:
        command = [sys.executable, "-P", refunding_flows.__file__, str(cluster.endpoint("a"))]
        process = await trio.lowlevel.open_process(
            command, env=os.environ | environment, stderr=log
        )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def begin(client: Any, file: Path) -> Any:
    await client.queue(QUEUE).define(lease="1s", backoff=["10ms"])
    handle = await client.start_workflow(f"{QUEUE}/order", str(file))
    await suspended(handle)
    return handle


async def refund(handle: Any, file: Path) -> None:
    await handle.signal("go")
    await until(lambda: "refund" in file.read_text())
    await suspended(handle)


async def test_a_run_keeps_the_rule_of_its_first_worker(tmp_path: Path) -> None:
    """Runs of release 0.8 continue. That of the new default stops, even after a kill -9."""
    old = previous_release(tmp_path / "release", 15)
    files = [tmp_path / name for name in ("refunded by 0.8", "begun by 0.8", "plain", "killed")]
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        async with connect(str(cluster.endpoint("a")), None) as client, worker(cluster, old):
            runs = [await begin(client, file) for file in files[:2]]
            await refund(runs[0], files[0])
        await cluster.stop("a")
        cluster.nodes["a"].environment = {}
        await cluster.start("a")
        async with connect(str(cluster.endpoint("a")), None) as client:
            await until(lambda: uses_new_entries(client))
            runs = [client.job(QUEUE, each.id) for each in runs]
            async with worker(cluster, {}):
                runs.append(await begin(client, files[2]))
            async with worker(cluster, NEW_DEFAULTS) as process:
                await refund(runs[1], files[1])
                await refund(runs[2], files[2])
                killed = await begin(client, files[3])
                (tmp_path / "repaired").touch()
                for run in runs:
                    await run.signal("again")
                    await run.wait(timeout=LONG)
                (tmp_path / "repaired").unlink()
                await killed.signal("go")
                await process.wait()
            (tmp_path / "repaired").touch()
            async with worker(cluster, {}):
                await fails(killed, "only a forced retry")
    shipped = ["charge", "refund", "ship"]
    assert [file.read_text().split() for file in files] == [shipped] * 3 + [shipped[:2]]


async def test_a_held_upgrade_keeps_the_older_rule(tmp_path: Path) -> None:
    """The worker warns, and the confirmation does not change a run that has begun."""
    held = {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": "15"}
    async with (
        RealCluster(tmp_path, "a", environment=held) as cluster,
        connect(str(cluster.endpoint("a")), None) as client,
        worker(cluster, NEW_DEFAULTS),
    ):
        handle = await begin(client, tmp_path / "calls")
        await refund(handle, tmp_path / "calls")
        await client.request("upgrade.confirm")
        (tmp_path / "repaired").touch()
        await handle.signal("again")
        await handle.wait(timeout=LONG)
    assert (tmp_path / "worker.log").read_text().count("retry_after_cleanup stays true") == 1
