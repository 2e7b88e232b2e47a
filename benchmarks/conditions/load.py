"""Send requests in a closed loop or at a fixed rate, and record their outcomes."""

import gc
import itertools
import math
import multiprocessing
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import NamedTuple

import trio

from benchmarks.conditions.clients import FAILURES, AnyClient
from benchmarks.conditions.systems import System
from tremula.net.address import Address

Request = Callable[[int], Awaitable[object]]
"""Sends the request with the given number."""


class Sample(NamedTuple):
    sent_at: float
    ended_at: float
    succeeded: bool

    @property
    def latency_ms(self) -> float:
        return (self.ended_at - self.sent_at) * 1000 if self.succeeded else math.inf


class Load:
    """One kind of request, and the outcomes so far."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.sent = 0
        self.samples: list[Sample] = []

    async def keep_in_flight(self, count: int) -> None:
        """Run until cancelled. The requests of each sender have the same number modulo `count`."""

        async def repeat(first: int) -> None:
            for number in itertools.count(first, count):
                await self._send(number)

        async with trio.open_nursery() as nursery:
            for first in range(count):
                nursery.start_soon(repeat, first)

    async def send_at(self, rate: float, seconds: float = math.inf) -> None:
        """Start requests on schedule, whether or not earlier ones have ended."""
        began = trio.current_time()
        number = 0
        async with trio.open_nursery() as nursery:
            while number < rate * seconds:
                if began + number / rate > trio.current_time():
                    await trio.sleep_until(began + number / rate)
                nursery.start_soon(self._send, number)
                number += 1

    def percentile_ms(self, percent: int) -> float:
        latencies = sorted(sample.latency_ms for sample in self.samples)
        return latencies[len(latencies) * percent // 100]

    def goodput(self, start: float, end: float) -> float:
        """Return the successes per second between two times."""
        successes = sum(each.succeeded and start < each.ended_at <= end for each in self.samples)
        return successes / (end - start)

    async def _send(self, number: int) -> None:
        self.sent += 1
        sent_at = time.monotonic()
        succeeded = True
        try:
            await self._request(number)
        except FAILURES:
            succeeded = False
        self.samples.append(Sample(sent_at, time.monotonic(), succeeded))


@asynccontextmanager
async def connect_many(
    client_type: type[AnyClient], address: Address, count: int
) -> AsyncIterator[list[AnyClient]]:
    """Yield clients that have each made a write, so that their sessions exist."""
    async with AsyncExitStack() as stack:
        clients: list[AnyClient] = []
        for _ in range(count):
            clients.append(await stack.enter_async_context(client_type.connect(address)))
            await clients[-1].put("key")
        yield clients


class Rates(NamedTuple):
    offered: float
    goodput: float  # in the second half, when queues have filled


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkLoad:
    """Batches from another process, so that they do not delay the clients that are observed."""

    seconds: float
    clients: int = 16
    in_flight: int = 16
    rate: float | None = None  # makes it an open loop

    async def run(self, system: System) -> Rates:
        context = multiprocessing.get_context("spawn")
        results, sender = context.Pipe(duplex=False)
        arguments = (self._send, system.client_type, system.leader, sender)
        process = context.Process(target=trio.run, args=arguments)
        with sender:
            process.start()
        try:
            await trio.lowlevel.wait_readable(results)
            return Rates(*results.recv())
        finally:
            process.kill()
            process.join()

    async def _send(
        self, client_type: type[AnyClient], address: Address, results: Connection
    ) -> None:
        gc.disable()  # collections over thousands of waiting tasks would limit the rate
        async with (
            connect_many(client_type, address, self.clients) as clients,
            trio.open_nursery() as nursery,
        ):
            load = Load(lambda number: clients[number % self.clients].put_batch(number))
            if self.rate is None:
                nursery.start_soon(load.keep_in_flight, self.in_flight)
            else:
                nursery.start_soon(load.send_at, self.rate)
            began = time.monotonic()
            await trio.sleep(self.seconds)
            goodput = load.goodput(began + self.seconds / 2, began + self.seconds)
            results.send(Rates(load.sent / (time.monotonic() - began), goodput))
            os._exit(0)  # abandons the requests in flight
