"""The worker of `./dev proof workflows`: `python -m proofs.workflows.order_worker VERSION FILE`.

Every step books a value in the ledger as an effect, and records its execution in the file. The
worker also runs the hook that paid orders call.
"""

import os
import sys
import time
from dataclasses import dataclass

from tremula import (
    Decline,
    Effect,
    GiveUp,
    HookContext,
    Run,
    RunCancelled,
    StepFailed,
    hook,
    open_client,
    publish,
    workflow,
)

QUEUE = "orders"
PARCELS = 3
SHIPPED, UNPAID, UNDELIVERABLE, CANCELLED = "shipped", "unpaid", "undeliverable", "cancelled"
GIFTS = "gifts.given"
GIVEN = "given"
GIFT_TIMEOUTS = {1: "80ms", 2: "2s"}  # by the number of items; larger orders have none


@dataclass(frozen=True)
class Order:
    id: str
    items: int  # in each parcel
    price: int
    fate: str


async def book(run: Run, step: str, order: Order, value: int | str) -> None:
    async def execute() -> Effect:
        token = run.context.fencing_token
        os.write(_FILE, f"{run.job_id} {os.getpid()} {step}:{token}\n".encode())
        return publish(f"ledger.{step}", [value, run.job_id, token], key=order.id)

    await run.step(step, execute)


@hook("gifts.requested", overlap=True)
def give(context: HookContext, price: int) -> Effect:
    if price % 10 == 3:
        raise Decline("this price gets no gift")
    time.sleep(price % 100 / 1000)  # so that commits race with timeouts
    return publish(GIFTS, "", key=context.key)


async def request_gift(run: Run, order: Order) -> str:
    """Call the hook, and return `GIVEN` or the name of the error."""
    timeout = GIFT_TIMEOUTS.get(order.items)
    try:
        await run.call("gift", give, order.price, key=order.id, timeout=timeout)
    except StepFailed as error:
        return type(error).__name__
    return GIVEN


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
            await book(run, "report", order, await request_gift(run, order))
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
    with open_client() as client, client.hook_worker(give):
        client.work(QUEUE, [fulfil, ship], concurrency=32)
