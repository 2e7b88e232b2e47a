"""A worker knows which keys expire, although a node of the last release does not report it."""

from pathlib import Path

import pytest
import trio

from tests.conformance import stored
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.tremula.workflows.workers import connect
from tremula import publish


@pytest.mark.slow
async def test_a_put_after_a_read_is_refused_alike(tmp_path: Path) -> None:
    """The node also accepts the puts that the worker has marked."""
    old = previous_release(tmp_path / "release")
    async with RealCluster(tmp_path, names=["a"], environment=old) as cluster:
        endpoint = str(cluster.endpoint("a"))
        with WorkerProcess(endpoint, tmp_path, *SUPERVISED, stored.__name__) as worker:
            await trio.to_thread.run_sync(worker.wait_for, HOOKS_READY)
            async with connect(endpoint, None) as client:
                await client.batch([publish("renew", each, key="k") for each in stored.SERIES * 3])

                async def has_counted() -> bool:
                    return await client.get("k", int) == 15

                await until(has_counted)
                assert await client.get("refused/k", int) == 6
