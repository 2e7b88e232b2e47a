"""An asyncio loop in its own thread, for user functions in a process that runs trio."""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import cache

import trio

from tremula.tasks.callables import ON_ASYNCIO, await_future, resolve

_starting = threading.Lock()


def asyncio_loop() -> asyncio.AbstractEventLoop:
    """Return the loop, which starts on first use and runs until the process exits."""
    with _starting:
        return _start(os.getpid())  # a fork does not copy the thread


@cache
def _start(pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()

    def run() -> None:
        while True:
            with suppress(SystemExit, KeyboardInterrupt):  # in a task, these also stop its loop
                loop.run_forever()

    threading.Thread(target=run, name="tremula-asyncio", daemon=True).start()
    return loop


async def run_in_asyncio(function: Callable[[], object]) -> object:
    """Await a function on that loop, from trio. A cancellation waits for its cleanup."""
    loop = asyncio_loop()
    ended: Future[asyncio.Task[object]] = Future()
    ended.set_running_or_notify_cancel()  # so that `await_future` cannot cancel it
    tasks: list[asyncio.Task[object]] = []

    async def run() -> object:
        ON_ASYNCIO.set(True)
        return await resolve(function())

    def start() -> None:
        tasks.append(loop.create_task(run()))
        tasks[0].add_done_callback(ended.set_result)

    loop.call_soon_threadsafe(start)
    try:
        return (await await_future(ended)).result()
    except asyncio.CancelledError as error:
        raise RuntimeError("the function's asyncio task was cancelled") from error
    except trio.Cancelled:
        loop.call_soon_threadsafe(lambda: tasks[0].cancel())
        with trio.CancelScope(shield=True):
            await await_future(ended)
        raise
