"""An application with one connection in each process. Its first transfer overruns halfway."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg

from tremula import (
    BlockingRun,
    HookContext,
    JobContext,
    Run,
    RunCancelled,
    StepFailed,
    hook,
    job,
    on_startup,
    workflow,
)

RETRIED: Any = {"timeout": "1s", "max_attempts": 11, "backoff": "0s"}
connection: Any = None


@on_startup
def connect() -> None:
    global connection
    connection = psycopg.connect(os.environ["LEDGER_URL"])


def insert(line: str) -> None:
    connection.execute("INSERT INTO ledger(line) VALUES(%s)", [line])


def transfer(mark: str) -> None:
    try:
        insert("debit")
        if not Path(mark).exists():
            Path(mark).touch()
            while True:
                time.sleep(0.02)  # sleep: code that overruns
        insert("credit")
        connection.commit()
    except Exception:
        connection.rollback()
        raise


@hook("rows", start="earliest", concurrency=1, **RETRIED)
def stores(context: HookContext, number: int) -> None:
    connection.execute("INSERT INTO numbers VALUES(%s) ON CONFLICT DO NOTHING", [number])
    connection.commit()


@hook("in_hook", start="earliest", **RETRIED)
def in_hook(context: HookContext) -> None:
    transfer(context.content()["mark"])


@hook("in_batch", start="earliest", batch_max=10, **RETRIED)
def in_batch(context: HookContext) -> None:
    transfer(context.events[0].content()["mark"])


@job("ledger", **RETRIED)
def in_job(job: JobContext, mark: str) -> None:
    transfer(mark)


@workflow("ledger", max_attempts=1)
def in_step(run: BlockingRun, given: dict[str, str]) -> None:
    run.step("transfer", transfer, given["mark"], **RETRIED)


@workflow("ledger", max_attempts=1, loop="asyncio")
async def in_step_on_asyncio(run: Run, given: dict[str, str]) -> None:
    await run.step("transfer", transfer, given["mark"], **RETRIED)


@workflow("ledger", max_attempts=1, loop="trio")
async def in_compensation(run: Run, given: dict[str, str]) -> None:
    with suppress(StepFailed):
        await run.step("first", transfer, given["mark"], timeout="2s", max_attempts=1)
    await run.step("second", transfer, given["mark"], **RETRIED)


@workflow("ledger", max_attempts=1)
def in_cleanup(run: BlockingRun, given: dict[str, str]) -> None:
    try:
        run.sleep("idle", "1h")
    except RunCancelled:
        run.step("transfer", transfer, given["mark"], **RETRIED)
        raise
