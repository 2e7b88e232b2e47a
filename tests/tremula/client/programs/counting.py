"""Increment counters with one kind of client until the key `stop` exists, and print how often.

Each round does a compare-and-set on `KIND/value`, and a plain put that adds to the version of
`KIND/version`. A write that is applied twice, or wrongly reported, changes one of the totals.
"""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import trio
import uvloop

import tremula

KIND = sys.argv[1]
CALLERS = 3


async def count(call):
    rounds = 0
    while not await call("get", "stop"):
        entry = await call("get", f"{KIND}/value")
        value = str(int(entry.value) + 1)
        try:
            await call("put", entry.key, value, expected_revision=entry.mod_revision)
        except tremula.Rejected:
            continue
        await call("put", f"{KIND}/version", b"")
        rounds += 1
    print(f"{rounds}\n", end="")


def methods_of(client):
    return lambda name, *args, **options: getattr(client, name)(*args, **options)


def in_threads():
    async def call(*args, **options):
        return methods_of(client)(*args, **options)

    with tremula.open_client() as client, ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(asyncio.run, [count(call) for _ in range(CALLERS)]))


async def in_asyncio():
    async with tremula.open_asyncio_client() as client:
        await asyncio.gather(*(count(methods_of(client)) for _ in range(CALLERS)))


async def in_trio():
    async with tremula.open_trio_client() as client, trio.open_nursery() as nursery:
        for _ in range(CALLERS):
            nursery.start_soon(count, methods_of(client))


if KIND == "blocking":
    in_threads()
elif KIND == "trio":
    trio.run(in_trio)
else:
    {"asyncio": asyncio, "uvloop": uvloop}[KIND].run(in_asyncio())
