"""The clients of a worker's hooks leave a silent node together with the worker."""

from pathlib import Path

import pytest
import trio

from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess

APP = """
from tremula import hook

TIMEOUT = "2400ms"  # less than a client needs to notice a silent node

@hook("sync", max_attempts=1, timeout="30s")
def in_thread(context):
    return context.client.count(timeout=TIMEOUT)

@hook("asyncio", max_attempts=1, timeout="30s", loop="asyncio")
async def on_asyncio(context):
    return await context.client.count(timeout=TIMEOUT)

@hook("trio", max_attempts=1, timeout="30s", loop="trio")
async def on_trio(context):
    return await context.client.count(timeout=TIMEOUT)
"""


@pytest.mark.full
async def test_idle_clients_do_not_wait_for_the_node_again(tmp_path: Path) -> None:
    """No hook runs while the worker notices the silence."""

    async def call_all() -> None:
        for name in ("in_thread", "on_asyncio", "on_trio"):
            assert await client.call(name, timeout=f"{TIMEOUT_S}s") == 0

    await trio.Path(tmp_path / "app.py").write_text(APP)
    async with RealCluster(tmp_path) as cluster, cluster.client("b", "c") as client:
        endpoints = cluster.cli_environment()["TREMULA_ENDPOINTS"]
        with WorkerProcess(endpoints, tmp_path, *SUPERVISED, "app") as worker:
            await until(lambda: HOOKS_READY in worker.log)
            await call_all()
            cluster.pause("a")
            await until(lambda: worker.log.rpartition("through the node ")[2][0] != "a")
            await call_all()
