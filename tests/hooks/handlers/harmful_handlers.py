"""Harmful handlers for the containment tests on real nodes."""

import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio.lowlevel

from tests.harness.waiting import TIMEOUT_S
from tremula import effects
from tremula.effects import Effect
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

TIMEOUT_MS = 3_000
"""For handlers that are meant to time out."""
LONG_TIMEOUT_MS = int(TIMEOUT_S * 1000)
"""For all other handlers."""
GIANT_BYTES = 100 * 1024 * 1024


def once[F: Callable[..., Any]](topic: str, timeout_ms: int = LONG_TIMEOUT_MS) -> Callable[[F], F]:
    """Declare a handler without retries."""
    return hook(topic, start="earliest", timeout=f"{timeout_ms}ms", max_attempts=1)


@hook("harm.good", start="earliest", loop="trio")
async def good(context: HookContext) -> list[Effect]:
    """Write a key. The harmful handlers must not affect this one."""
    await trio.lowlevel.checkpoint()
    return [effects.put(f"good/{context.key}", b"done")]


@hook("harm.client", start="earliest")
async def writes(context: HookContext) -> None:
    """Write and read through the client."""
    revision = await context.client.put(f"client/{context.key}", b"async")
    entry = await context.client.get(f"client/{context.key}")
    assert entry.mod_revision == revision


@hook("harm.client", start="earliest")
def writes_sync(context: HookContext) -> None:
    """Write through the client from a thread."""
    context.client.put(f"client-sync/{context.key}", b"sync")


@hook("harm.feeds", start="earliest", max_attempts=1)
async def feeds_itself(context: HookContext) -> None:
    """Publish the handler's own topic through the client."""
    await context.client.publish("harm.feeds", b"", key=context.key)


@once("harm.prints")
def prints(context: HookContext) -> None:
    """Print 100 MB, half as one line and half as many lines."""
    print("x" * (GIANT_BYTES // 2))
    for _ in range(GIANT_BYTES // 2 // 1024):
        sys.stderr.write("y" * 1023 + "\n")


@once("harm.aborts")
def aborts(context: HookContext) -> None:
    os.abort()


@once("harm.segfaults")
async def segfaults(context: HookContext) -> None:
    ctypes.string_at(0)


@once("harm.exits")
def exits(context: HookContext) -> None:
    os._exit(0)


@once("harm.blocks", TIMEOUT_MS)
async def blocks(context: HookContext) -> None:
    """Block the event loop, so that SIGTERM has no effect."""
    time.sleep(600)  # noqa: ASYNC251 - that is the point


@once("harm.object")
def returns_an_object(context: HookContext) -> object:
    """Return something other than effects."""
    return object()


@once("harm.huge")
def returns_huge_effects(context: HookContext) -> list[Effect]:
    """Return effects that exceed the size limit."""
    return [effects.put("huge", bytes(64 * 1024 * 1024))]


@once("harm.types")
def returns_wrong_types(context: HookContext) -> list[object]:
    """Return an effect whose arguments cannot be serialized."""
    return [effects.Effect("put", (object(), lambda: 0))]


@once("harm.daemon")
def starts_a_daemon(context: HookContext) -> None:
    """Start a process in a new session that outlives its parents."""
    folder = Path(os.environ["RUNS_FOLDER"])
    subprocess.run([sys.executable, str(Path(__file__).with_name("daemon.py")), folder / "python"])
