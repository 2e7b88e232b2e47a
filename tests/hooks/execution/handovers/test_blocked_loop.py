"""One copy of a program has a blocked event loop, beside a healthy one."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import HookContext, hook, open_asyncio_client
from tremula.testing import LocalCluster


@pytest.mark.slow
def test_a_blocked_copy_keeps_only_the_key_that_blocks_it(local_cluster: LocalCluster) -> None:
    """That attempt commits when it continues, as after a breakpoint."""
    has_started, is_blocked, continues, ends = (threading.Event() for _ in range(4))
    client = local_cluster.client
    keys: list[str | None] = []

    @hook("blocking")
    async def serve(context: HookContext) -> None:
        keys.append(context.key)
        if context.key == "breakpoint":
            is_blocked.set()
            continues.wait(2 * TIMEOUT_S)

    async def run_copy() -> None:
        async with open_asyncio_client(local_cluster.endpoint) as own, own.hook_worker(serve):
            has_started.set()
            await asyncio.to_thread(ends.wait)

    def call(key: str) -> None:
        client.call(serve, key=key, timeout=f"{TIMEOUT_S}s")

    with ThreadPoolExecutor(32) as threads:
        try:
            for _ in range(2):
                threads.submit(asyncio.run, run_copy())
                assert has_started.wait(TIMEOUT_S)
                has_started.clear()
            paused = threads.submit(call, "breakpoint")
            assert is_blocked.wait(TIMEOUT_S)
            list(threads.map(call, map(str, range(24))))
            continues.set()
            paused.result()
        finally:
            continues.set()
            ends.set()
    assert len(keys) == len(set(keys)) == 25


APP = """
import asyncio, os, time, trio
from tremula import hook

@hook("supervised", name="supervised", timeout="30s", loop="asyncio")
async def serve(context):
    await {call}

@hook("busy", name="busy", timeout="30s", loop="trio")
async def keep_other_loop_busy(context):
    while not os.path.exists("continue"):
        await trio.sleep(0.05)  # sleep: polls for the test's file

async def work(context):
    with open("keys", "a") as keys:
        keys.write(context.key + " ")
    while context.key == "blocks" and not os.path.exists("continue"):
        time.sleep(0.01)  # sleep: polls for the test's file
"""


@pytest.mark.full
@pytest.mark.parametrize("call", ["work(context)", "asyncio.gather(work(context))"])
def test_so_does_a_supervised_worker(
    local_cluster: LocalCluster, tmp_path: Path, call: str
) -> None:
    """Its process gives back the attempts that wait for the loop, and never runs them."""
    (tmp_path / "app.py").write_text(APP.format(call=call))
    client, keys = local_cluster.client, tmp_path / "keys"
    with ExitStack() as stack:
        for _ in range(2):
            worker = WorkerProcess(local_cluster.endpoint, tmp_path, *SUPERVISED, "app")
            stack.enter_context(worker).wait_for(HOOKS_READY)
        for number in range(8):
            client.publish("busy", b"", key=str(number))
        blocking = client.publish("supervised", b"", key="blocks")
        until_sync(keys.exists)
        for revision in [client.publish("supervised", b"", key=str(n)) for n in range(24)]:
            assert client.wait_handled("supervised", revision, timeout=f"{TIMEOUT_S}s").is_done
        assert keys.read_text().count("blocks") == 1
        (tmp_path / "continue").touch()
        assert client.wait_handled("supervised", blocking, timeout=f"{TIMEOUT_S}s").is_done
    assert len(keys.read_text().split()) == 25
