"""Measure the workloads that standard input names, and print each one's rate and CPU time.

This file runs with the interpreter of the client that it measures, so imports are local.
"""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

SECONDS = float(sys.argv[1])
WARM_UP_CALLS = 20
VALUE = b"x" * 100
PAYLOAD = VALUE.decode()
ARGUMENTS = {
    "put": ("k", VALUE),
    "get": ("k",),
    "publish": ("bench.events", VALUE),
    "submit": ("bench", "no_op", PAYLOAD),
}


class Stopwatch:
    def __init__(self):
        self._cpu_before = time.process_time()
        self._started = time.perf_counter()

    def repeat(self, call):
        calls = 0
        while time.perf_counter() < self._started + SECONDS:
            call()
            calls += 1
        return calls

    async def repeat_async(self, call):
        calls = 0
        while time.perf_counter() < self._started + SECONDS:
            await call()
            calls += 1
        return calls

    def result(self, calls):
        cpu_us = (time.process_time() - self._cpu_before) * 1e6
        return calls / (time.perf_counter() - self._started), cpu_us / calls


def in_threads(call, callers):
    for _ in range(WARM_UP_CALLS):
        call()
    watch = Stopwatch()
    if callers == 1:
        return watch.result(watch.repeat(call))
    with ThreadPoolExecutor(callers) as pool:
        return watch.result(sum(pool.map(watch.repeat, [call] * callers)))


async def in_tasks(call, callers):
    for _ in range(WARM_UP_CALLS):
        await call()
    watch = Stopwatch()
    if callers == 1:
        return watch.result(await watch.repeat_async(call))
    return watch.result(sum(await asyncio.gather(*map(watch.repeat_async, [call] * callers))))


def bound(client, operation):
    return partial(getattr(client, operation), *ARGUMENTS[operation])


def no_op(payload):
    pass


def measure_blocking(address, operation, callers):
    import tremula

    with tremula.open_client(address) as client:
        return in_threads(bound(client, operation), callers)


async def with_async_client(opened, operation, callers):
    async with opened as client:
        return await in_tasks(bound(client, operation), callers)


def measure_asyncio(address, operation, callers):
    import tremula

    return asyncio.run(with_async_client(tremula.open_asyncio_client(address), operation, callers))


def measure_trio(address, operation, callers):
    import trio

    import tremula

    return trio.run(with_async_client, tremula.open_trio_client(address), operation, callers)


@cache
def django_task(address):
    import django
    from django.conf import settings

    backend = "tremula.django.backend.TremulaBackend"
    settings.configure(TASKS={"default": {"BACKEND": backend, "OPTIONS": {"ENDPOINTS": address}}})
    django.setup()
    from tremula.django.framework import base

    return base.task(no_op)


def measure_django(address, operation, callers):
    return in_threads(partial(django_task(address).enqueue, PAYLOAD), callers)


def measure_etcd(address, operation, callers):
    import pyetcd

    with pyetcd.client(*address.split(":"), grpc_options=[("grpc.enable_http_proxy", 0)]) as client:
        return in_threads(bound(client, operation), callers)


def measure_nats(address, operation, callers):
    import nats

    async def main():
        async with await nats.connect(f"nats://{address}") as connection:
            return await in_tasks(bound(connection.jetstream(), operation), callers)

    return asyncio.run(main())


def measure_celery(address, operation, callers):
    from celery import Celery

    with Celery(broker=f"redis+socket://{address}") as app:
        return in_threads(partial(app.task(no_op).delay, PAYLOAD), callers)


for line in sys.stdin:
    kind, operation, callers, address = line.split()
    print(*globals()[f"measure_{kind}"](address, operation, int(callers)), flush=True)
