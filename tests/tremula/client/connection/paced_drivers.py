"""Run the blocking and the asyncio driver in a trio test, on that test's idle clock.

Once per tick, trio stands still until the driver has done all that it can. Short timeouts therefore
never expire because the machine is busy. test_drivers.py lets the drivers do their own waiting.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from functools import partial
from random import Random
from ssl import SSLContext
from typing import Any

import pytest
import trio

from tests.harness.waiting import until, until_sync
from tremula.client import ClientOptions, Endpoint, TrioClient, open_trio_client
from tremula.client.connection.connector import Affinity
from tremula.client.connection.drivers.asyncio import AsyncioDriver
from tremula.client.connection.drivers.blocking import BlockingDriver, complete
from tremula.client.connection.drivers.engine import Engine
from tremula.client.connection.drivers.exchange import Request
from tremula.client.connection.environment import ConnectionSettings

DRIVERS = ("trio", "blocking", "asyncio")
TICK_S = 0.001


class PacedBlocking:
    """Makes each call in its own thread."""

    def __init__(self, make_engine: Callable[..., Engine]) -> None:
        self._driver = BlockingDriver(make_engine)
        self.dispatcher = self._driver.dispatcher
        self._pool = ThreadPoolExecutor(32)
        self._calls: list[Any] = []

    def start(self, request: Request) -> Any:
        self._calls.append(self._pool.submit(complete, self._driver.request(request)))
        return self._calls[-1]

    def tick(self) -> None:
        self._driver._run(self._driver._engine.step)
        until_sync(self._is_settled)

    def close(self) -> None:
        self._driver.close()
        self._pool.shutdown()

    def _is_settled(self) -> bool:
        driver = self._driver
        self._calls = [call for call in self._calls if not call.done()]
        with driver._lock:
            is_busy = driver._runnable or (self._calls and driver._engine.wait().work)
            return len(driver._exchanges) == len(self._calls) and not is_busy


class PacedAsyncio:
    """Makes each call in its own task."""

    def __init__(self, make_engine: Callable[..., Engine]) -> None:
        async def create() -> AsyncioDriver:
            return AsyncioDriver(make_engine)

        self._loop = asyncio.new_event_loop()
        self._driver = self._loop.run_until_complete(create())
        self.dispatcher = self._driver.dispatcher
        self._loop.time = self.dispatcher.now

    def start(self, request: Request) -> Any:
        return self._loop.create_task(self._driver.request(request))

    def tick(self) -> None:
        self._loop.run_until_complete(asyncio.sleep(0))

    def close(self) -> None:
        self._driver.close()
        self.tick()
        self._loop.close()


class _Bridge:
    """The `Driver` of a trio client whose requests another driver makes."""

    def __init__(self, paced: PacedBlocking | PacedAsyncio) -> None:
        self.dispatcher = paced.dispatcher
        self._paced = paced

    async def request(self, request: Request) -> Any:
        call = self._paced.start(request)
        await until(call.done)
        return call.result()

    async def run(self) -> None:
        while True:
            self._paced.tick()
            await trio.sleep(TICK_S)


@asynccontextmanager
async def open_driven_client(
    driver: str, endpoints: list[Endpoint], options: ClientOptions, tls: SSLContext | None = None
) -> AsyncIterator[TrioClient]:
    """Open a client that can make requests through one of `DRIVERS`."""
    if driver == "trio":
        async with open_trio_client(
            endpoints, tls=tls, options=options, random=Random(1)
        ) as client:
            yield client
        return
    make_engine = partial(Engine, ConnectionSettings(endpoints, tls, options), Affinity(), None)
    with pytest.MonkeyPatch.context() as patch:
        now = trio.lowlevel.current_clock().current_time
        for module in ("asyncio", "engine", "poller"):
            patch.setattr(f"tremula.client.connection.drivers.{module}.now", now)
        kind = PacedBlocking if driver == "blocking" else PacedAsyncio
        with closing(kind(make_engine)) as paced:
            bridge = _Bridge(paced)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bridge.run)
                yield TrioClient(bridge, Random(1), nursery)
                nursery.cancel_scope.cancel()
