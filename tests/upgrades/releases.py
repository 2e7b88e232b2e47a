"""Restart a real node with another release, and run programs with one."""

import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import ModuleType

import trio

from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.upgrades import older_runs


async def restart(cluster: RealCluster, label: str, environment: dict[str, str]) -> None:
    await cluster.stop(label)
    cluster.nodes[label].environment = environment
    await cluster.start(label)


@asynccontextmanager
async def worker(
    cluster: RealCluster, program: ModuleType, environment: dict[str, str]
) -> AsyncIterator[trio.Process]:
    """Run a program that works for node a, and kill it at the end."""
    with (cluster.folder / "worker.log").open("ab") as log:
        command = [sys.executable, "-P", program.__file__, str(cluster.endpoint("a"))]
        process = await trio.lowlevel.open_process(
            command, env=os.environ | environment, stderr=log
        )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


async def begin_runs(
    cluster: RealCluster, scenario: str, release: dict[str, str]
) -> dict[str, int]:
    """Run a scenario of older_runs.py with a release, and return the job ids of its runs."""
    arguments = scenario, str(cluster.endpoint("a")), str(cluster.folder)
    path = {"PYTHONPATH": f"{release['PYTHONPATH']}{os.pathsep}{ROOT}"}
    done = await trio.run_process(
        [sys.executable, older_runs.__file__, *arguments],
        env=os.environ | release | path,
        capture_stdout=True,
    )
    return json.loads(done.stdout)
