"""The worker of `./dev proof bank`. It runs both the accounts' hook and the transfers."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass

from tremula import (
    AsyncHookContext,
    Decline,
    Run,
    RunCancelled,
    StepFailed,
    hook,
    open_asyncio_client,
    workflow,
)

QUEUE = "transfers"
SENT = "sent"


@dataclass(frozen=True)
class Transfer:
    source: str
    target: str
    cents: int
    call_timeout: str | None
    timeout_s: float | None  # of asyncio, around both calls


@hook("accounts.changed")
async def book(context: AsyncHookContext, cents: int) -> None:
    key = f"balances/{context.key}"
    balance = await context.store.get(key, int)
    if balance is None or balance + cents < 0:
        raise Decline("the account is closed or overdrawn")
    await asyncio.sleep(abs(cents) / 1000)  # so that commits race with timeouts
    context.store.put(key, balance + cents)


@workflow(QUEUE)
async def transfer(run: Run, order: Transfer) -> str:
    timeout = order.call_timeout
    is_debited = False
    try:
        async with asyncio.timeout(order.timeout_s):
            await run.call("debit", book, -order.cents, key=order.source, timeout=timeout)
            is_debited = True
            await run.call("credit", book, order.cents, key=order.target, timeout=timeout)
    except (StepFailed, TimeoutError, RunCancelled) as error:
        if is_debited:
            await run.call("refund", book, order.cents, key=order.source)
        if isinstance(error, RunCancelled):
            raise
        return type(error).__name__
    return SENT


async def main() -> None:
    async with open_asyncio_client() as client, client.hook_worker(book):
        worker = asyncio.create_task(client.work(QUEUE, transfer, concurrency=16))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.cancel)
        await asyncio.wait([worker])


if __name__ == "__main__":
    asyncio.run(main())
