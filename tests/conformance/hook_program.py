"""Run a module's hooks with `client.hook_worker`. The arguments are a client and the module."""

import asyncio
import sys
import threading
from importlib import import_module
from types import ModuleType

import trio

from tremula import open_asyncio_client, open_client, open_trio_client


def run_blocking(module: ModuleType) -> None:
    with open_client() as client, client.hook_worker(module):
        threading.Event().wait()


async def run_on_asyncio(module: ModuleType) -> None:
    async with open_asyncio_client() as client, client.hook_worker(module):
        await asyncio.Event().wait()


async def run_on_trio(module: ModuleType) -> None:
    async with open_trio_client() as client, client.hook_worker(module):
        await trio.sleep_forever()


if __name__ == "__main__":
    kind = sys.argv[1]
    hooks = import_module(sys.argv[2])
    if kind == "asyncio":
        asyncio.run(run_on_asyncio(hooks))
    elif kind == "trio":
        trio.run(run_on_trio, hooks)
    else:
        run_blocking(hooks)
