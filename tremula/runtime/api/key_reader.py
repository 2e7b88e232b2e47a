"""Read keys for a hook's store through the channel that delivered its attempt (ADR 0117).

That costs far less than a request of the client. The channel reports no errors: it *declines* a
read that it cannot serve, and the store then asks the client, which retries or raises.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from queue import SimpleQueue

from tremula.lazy_imports import trio
from tremula.runtime.tasks.callables import await_future

Values = tuple[Sequence[bytes | None], Sequence[str]] | None
"""The value of each key, and the keys with a TTL or a lease. None if the read is declined."""
OnValues = Callable[[Values], None]
KeyReader = Callable[[Sequence[str], bool, OnValues], None]
"""Gets keys, whether the node's own state may serve them, and a function to call exactly once."""


async def read_keys(
    reader: KeyReader, keys: Sequence[str], may_be_local: bool, *, is_async: bool
) -> Values:
    """Wait for a reader under trio or asyncio, or else without ever suspending. Hot path."""
    if not is_async:
        results: SimpleQueue[Values] = SimpleQueue()
        reader(keys, may_be_local, results.put)
        return results.get()
    future: Future[Values] = Future()
    future.set_running_or_notify_cancel()  # so that a cancelled task does not cancel it
    reader(keys, may_be_local, future.set_result)
    if future.done():
        return future.result()
    if trio.lowlevel.in_trio_task():
        return await await_future(future)
    import asyncio  # slow to import, and already loaded wherever this line runs

    return await asyncio.wrap_future(future)
