"""Hooks that read keys which their node cannot predict, for test_reads.py."""

import asyncio
from typing import Any

import trio

from tremula import Forbidden, LimitExceeded, TremulaError, hook


def _sizes(found: dict[str, bytes]) -> dict[str, int]:
    return {key: len(value) for key, value in found.items()}


@hook("read.sync")
def read_sync(context: Any, keys: list[str]) -> object:
    try:
        return _sizes(context.store.get_many(keys, bytes))
    except Forbidden:
        return "forbidden"


@hook("read.asyncio", loop="asyncio")
async def read_asyncio(context: Any, keys: list[str]) -> object:
    values = await asyncio.gather(*(context.store.get(key, bytes) for key in keys))
    return _sizes({key: value for key, value in zip(keys, values, strict=True) if value})


@hook("read.trio", loop="trio")
async def read_trio(context: Any, keys: list[str]) -> object:
    await trio.lowlevel.checkpoint()
    return _sizes(await context.store.get_many(keys, bytes))


@hook("read.giant")
def read_giant(context: Any) -> object:
    try:
        return context.store.get("open/" + "k" * 20_000_000)
    except LimitExceeded:
        return "refused"


@hook("read.own")
def read_own(context: Any, key: str) -> object:
    context.client.put(key, "written")
    return context.store.get(key)


@hook("read.damaged", loop="asyncio")
async def read_damaged(context: Any, keys: list[str]) -> object:
    found = await asyncio.gather(*map(context.store.get, keys), return_exceptions=True)
    return ["fault" if isinstance(each, TremulaError) else each for each in found]
