"""Functions that share a process: some wait for the test, and others cannot be stopped."""

import asyncio
import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from tremula import HookContext, JobContext, Run, hook, job, on_shutdown, workflow


@on_shutdown
def save() -> None:
    """With this, the successor of the hooks' process normally waits for its exit."""


def note(folder: str, name: object) -> None:
    with Path(folder, str(name)).open("a") as starts:
        starts.write(f"{os.getpid()}\n")


def is_open(folder: str) -> bool:
    return Path(folder, "gate").exists()


async def pass_gate(folder: str, name: object) -> None:
    note(folder, name)
    while not is_open(folder):  # noqa: ASYNC110
        await asyncio.sleep(0.02)  # sleep: polls for the test's signal


@job("shared", loop="asyncio")
async def waits(job: JobContext, folder: str) -> None:
    await pass_gate(folder, job.id)


@job("shared", loop="asyncio", max_attempts=1)
async def waits_once(job: JobContext, folder: str) -> None:
    await pass_gate(folder, job.id)


@workflow("shared", loop="asyncio")
async def waits_in_step(run: Run, given: dict[str, str]) -> None:
    await run.step("charge", pass_gate, given["folder"], run.context.id, max_attempts=1)


@job("shared", loop="asyncio", max_attempts=1)
async def harms(job: JobContext, folder: str, how: str) -> None:
    note(folder, job.id)
    if how == "crash":
        os._exit(1)
    if how == "thread":
        await asyncio.to_thread(threading.Event().wait)
    while how == "block" and not is_open(folder):
        time.sleep(0.02)  # noqa: ASYNC251  # sleep: blocks the event loop
    while True:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


@hook("stuck", start="earliest", max_attempts=1, timeout="1s")
def is_stuck(context: HookContext) -> None:
    while True:
        with suppress(BaseException):
            threading.Event().wait()


@hook("quick", start="earliest")
def is_quick(context: HookContext) -> None:
    pass
