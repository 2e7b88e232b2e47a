"""Code that reads and puts keys with a TTL, a lease or unknown fields. As a program, it runs it."""

import asyncio
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from tremula import (
    HazardError,
    HookContext,
    JobContext,
    Run,
    Store,
    current_step,
    hook,
    job,
    open_client,
    workflow,
)

# Events of one key, each of which reads what the one before it has not committed yet.
SERIES: list[dict[str, Any]] = [
    {}, {"ttl": "1h"}, {}, {"keep_ttl": True}, {}, {"keep_ttl": False}, {},
]  # fmt: skip


@dataclass(frozen=True)
class Account:
    balance: int


def renew(store: Store, key: str, options: dict[str, Any]) -> None:
    """Count the attempts that were accepted in the key, and the others beside it."""
    try:
        store.put(key, (store.get(key, int) or 0) + 1, **options)
    except HazardError:
        store.increment(f"refused/{key}")


@hook("renew")
def renew_hook(context: HookContext, options: dict[str, Any]) -> None:
    renew(context.store, str(context.key), options)


@job("stored")
def renew_job(job: JobContext, key: str) -> None:
    renew(job.store, key, {})


@workflow("stored")
def renew_run(run: Run, key: str) -> None:
    run.step("renew", lambda: renew(current_step().store, key, {}))


@hook("race")
def race(context: HookContext) -> None:
    value = context.store.get("raced", int)
    context.client.put("raced", value, ttl="1h")
    context.store.put("raced", "changed")


def deposit(store: Store, key: str, account: Account, keep_unknown: bool | None) -> None:
    store.put(f"began/{key}", 1)
    with suppress(BaseException):
        store.put(key, replace(account, balance=account.balance + 1), keep_unknown=keep_unknown)


def deposit_sync(store: Store, key: str) -> None:
    """The key "settled" stands for a deploy."""
    deposit(store, key, store.get(key, Account) or Account(0), store.get("settled"))


@hook("deposit", max_attempts=1)
def deposit_hook(context: HookContext) -> None:
    deposit_sync(context.store, str(context.key))


@hook("deposits", batch_max=100, max_attempts=1)
def deposit_batch(context: HookContext) -> None:
    for event in context.events:
        deposit_sync(context.store, str(event.key))


@job("stored", max_attempts=1)
def deposit_job(job: JobContext, key: str) -> int:
    deposit_sync(job.store, key)
    return job.attempt


def deposit_step(key: str) -> tuple[int, bool]:
    step = current_step()
    deposit_sync(step.store, key)
    return step.attempt, step.may_have_run


@workflow("stored", max_attempts=1)
def deposit_run(run: Run, key: str) -> tuple[int, bool]:
    try:
        return run.step("deposit", deposit_step, key, max_attempts=1)
    except Exception:
        run.step("refund", lambda: current_step().store.put("refunded", 1))
        raise


async def deposit_in_task(key: str) -> None:
    store: Any = current_step().store

    async def change() -> None:
        account = await store.get(key, Account)
        store.put(key, replace(account, balance=1), keep_unknown=await store.get("settled"))

    async with asyncio.TaskGroup() as group:
        group.create_task(change())


async def ship() -> None:
    store: Any = current_step().store
    await asyncio.sleep(0.2)
    store.increment("shipped")


@workflow("stored", max_attempts=1)
async def deposit_branch(run: Run, key: str) -> None:
    await asyncio.gather(
        run.step("deposit", deposit_in_task, key, max_attempts=1),
        run.step("ship", ship, max_attempts=1),
    )


JOBS = [renew_job, renew_run, deposit_job, deposit_run, deposit_branch]

if __name__ == "__main__":
    with open_client() as client, client.hook_worker(sys.modules[__name__]):
        client.work("stored", JOBS)
