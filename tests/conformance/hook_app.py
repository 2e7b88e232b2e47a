"""The hooks of test_hook_workers.py: those of the cases, and some that show their surroundings."""

import asyncio
from contextvars import ContextVar
from typing import Any

from tests.conformance import functions
from tests.conformance.functions import *  # noqa: F403
from tremula import AsyncHookContext, HookContext, Snooze, hook, hook_middleware, on_startup

ONCE: Any = {"start": "earliest", "max_attempts": 1, "timeout": "30s"}
REGION = ContextVar("region", default="unset")
ERRORS = {"SystemExit": SystemExit, "CancelledError": asyncio.CancelledError}

hook_middleware(functions.middleware)


@on_startup
def start() -> None:
    REGION.set("from the start")


def act(action: str) -> str:
    """Raise the error with this name, or else replace the variable and return its old value."""
    if action in ERRORS:
        raise ERRORS[action]
    found = REGION.get()
    REGION.set("from an attempt")
    return found


@hook("in_thread", **ONCE)
def in_thread(context: HookContext, action: str) -> None:
    context.store.put("region", act(action))


@hook("on_asyncio", loop="asyncio", **ONCE)
async def on_asyncio(context: AsyncHookContext, action: str) -> None:
    await context.client.put("region", act(action))


@hook("on_trio", loop="trio", **ONCE)
async def on_trio(context: AsyncHookContext, action: str) -> None:
    await context.client.put("region", act(action))


@hook("placed", **ONCE)
def placed(context: HookContext) -> None:
    if context.store.get("paid") is None:
        raise Snooze("20ms")
    context.store.put("order", "placed")


@hook("paid", **ONCE)
def paid(context: HookContext) -> None:
    context.store.put("paid", context.store.get("order") is not None)
