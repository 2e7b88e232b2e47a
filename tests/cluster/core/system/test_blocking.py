"""Tests for running blocking work in threads."""

import threading

import trio
import trio.testing

from cluster.core.system.blocking import in_thread


async def test_hung_dns_lookups_do_not_block_other_threads() -> None:
    """`in_thread` still runs while hung DNS lookups occupy all of trio's default threads."""
    released = threading.Event()

    def look_up() -> None:
        released.wait()

    limiter = trio.to_thread.current_default_thread_limiter()
    async with trio.open_nursery() as nursery:
        for _ in range(int(limiter.total_tokens)):
            nursery.start_soon(trio.to_thread.run_sync, look_up)
        await trio.testing.wait_all_tasks_blocked()
        assert limiter.available_tokens == 0
        try:
            with trio.fail_after(10):
                assert await in_thread(pow, 2, 3) == 8
        finally:
            released.set()
