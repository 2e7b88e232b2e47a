"""Handlers for tests on real nodes. Some record their runs, and some misbehave.

Each run is a line `nanoseconds revision key` in a file per process, in the directory RUNS_FOLDER
(see proofs.real_data.verify.read_runs).
"""

import os
import signal
import time
from functools import lru_cache
from pathlib import Path

import trio

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

TIMEOUT_MS = 2_000  # longer than an election, so a handler that blocked Raft would be noticed


@lru_cache
def _file(handler: str) -> int:
    path = Path(os.environ["RUNS_FOLDER"]) / f"{handler}-{os.getpid()}.log"
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def _record(context: HookContext) -> None:
    line = f"{time.monotonic_ns()} {context.revision} {context.key}\n"
    os.write(_file(context.handler), line.encode())


@hook("work.>", start="earliest", loop="trio")
async def worker(context: HookContext) -> None:
    """Take a moment for each event, so that work is in flight when a fault occurs."""
    await trio.sleep(0.04)
    _record(context)


@hook("temper.good", start="earliest")
def good(context: HookContext) -> None:
    """Record the run. The faulty handlers must not affect this one."""
    _record(context)


@hook("temper.loops", start="earliest", timeout=f"{TIMEOUT_MS}ms", max_attempts=1)
def loops(context: HookContext) -> None:
    """Loop forever."""
    while True:
        pass


@hook("temper.blocks", start="earliest", timeout=f"{TIMEOUT_MS}ms", max_attempts=1)
async def blocks(context: HookContext) -> None:
    """Block the host's event loop, so that the host stops responding."""
    time.sleep(600)  # noqa: ASYNC251 - that is the point


@hook("temper.kills", start="earliest", timeout=f"{TIMEOUT_MS}ms", max_attempts=1)
def kills(context: HookContext) -> None:
    """Kill the host process."""
    os.kill(os.getpid(), signal.SIGKILL)
