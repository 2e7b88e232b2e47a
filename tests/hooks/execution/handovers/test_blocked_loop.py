"""One copy of a program has a blocked event loop, beside a healthy one."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.waiting import TIMEOUT_S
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
