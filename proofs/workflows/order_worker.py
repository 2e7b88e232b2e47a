"""The worker of `./dev proof workflows`: `python -m proofs.workflows.order_worker VERSION FILE`.

Every step books an amount in the ledger as an effect, and records its execution in the file.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

from tremula import Effect, GiveUp, Run, RunCancelled, StepFailed, open_client, publish, workflow

QUEUE = "orders"
PARCELS = 3
SHIPPED, UNPAID, UNDELIVERABLE, CANCELLED = "shipped", "unpaid", "undeliverable", "cancelled"


@dataclass(frozen=True)
class Order:
    id: str
    items: int  # in each parcel
    price: int
    fate: str


async def book(run: Run, step: str, order: Order, amount: int) -> None:
    async def execute() -> Effect:
        token = run.context.fencing_token
        os.write(_FILE, f"{run.job_id} {os.getpid()} {step}:{token}\n".encode())
        return publish(f"ledger.{step}", [amount, run.job_id, token], key=order.id)

    await run.step(step, execute)


@workflow(QUEUE)
async def ship(run: Run, order: Order) -> None:
    if order.fate == UNDELIVERABLE:
        raise GiveUp("no such address")
    await book(run, "ship", order, order.items)


@workflow(QUEUE)
async def fulfil(run: Run, order: Order) -> str:
    if _VERSION > 1:  # before the steps that runs in flight have recorded
        await book(run, "screen", order, 1)
    await book(run, "reserve", order, order.items * PARCELS)
    timeout = "5s" if order.fate == UNPAID else "3d"
    try:
        if payment := await run.wait_for("payments.received", key=order.id, timeout=timeout):
            await book(run, "capture", order, payment.content())
            await run.map("parcels", ship, [order] * PARCELS)
            await book(run, "close", order, 1)
            return SHIPPED
    except StepFailed:
        await book(run, "refund", order, order.price)
    except RunCancelled:
        await book(run, "release", order, order.items * PARCELS)
        raise
    await book(run, "release", order, order.items * PARCELS)
    return UNDELIVERABLE if payment else UNPAID


if __name__ == "__main__":
    _VERSION = int(sys.argv[1])
    _FILE = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
    with open_client() as client:
        client.work(QUEUE, {"fulfil": fulfil, "ship": ship}, concurrency=32)
