"""Jobs that must behave alike in a supervised worker, in `client.work` and on a node."""

import asyncio
import logging
import signal
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

import trio

from tremula import (
    BlockingRun,
    Effect,
    JobContext,
    Retry,
    Run,
    WithEffects,
    job,
    put,
    workflow,
)

log = logging.getLogger("shop")


@dataclass
class Order:
    id: UUID
    price: Decimal


@dataclass
class Receipt:
    order: Order
    day: date
    key: str


@job("typed", max_attempts=8, tags=["mail"])
def send(job: JobContext, order: Order, key: str = "none") -> Receipt:
    log.info("sending %s", order.price)
    job.log.info("sent", queue=job.queue)
    job.progress(50)
    job.client.put(f"sent/{job.id}", job.idempotency_key)
    return Receipt(order, date(2027, 1, 2), key)


@job("typed", loop="asyncio")
async def on_asyncio(job: JobContext, *days: date) -> WithEffects[list[date]]:
    await asyncio.to_thread(log.info, "in a thread")
    await job.client.put("asyncio", job.name)
    return WithEffects(sorted(days), [put("effect", str(job.id))])


@job("typed", loop="trio", timeout="100ms", max_attempts=2, backoff="1ms")
async def never_ends(job: JobContext) -> None:
    await trio.sleep_forever()


@job("typed", loop="trio", concurrency=1)
async def one_at_a_time(job: JobContext) -> None:
    await job.client.put("turn", "taken", expected_revision=0)
    await job.client.delete("turn")


@job("typed", retry_on=[OSError], max_attempts=3, backoff="1ms")
def fails(job: JobContext, how: str) -> Any:
    if how == "retried":
        raise ConnectionError("try again")
    if how == "nested":
        return {"effect": put("a", "")}
    if how == "many":
        return [put("a", "")] * 1_001
    if how == "incomplete":
        return Order.__new__(Order)
    return {"object": object(), "large": "x" * 2**20}[how]


@job("typed")
def repeats(job: JobContext, count: int) -> WithEffects[str]:
    return WithEffects("x" * count, [put(f"repeated/{job.id}", str(job.attempt))])


@workflow("typed")
def repeats_in_children(run: BlockingRun, count: int) -> str:
    return min(run.map("children", repeats, [count] * 3))


@workflow("typed")
def repeats_in_steps(run: BlockingRun, count: int) -> str:
    results = [run.step(name, lambda: "x" * count) for name in "abc"]
    run.sleep("pause", "1ms")
    return min(results)


@job("typed")
def sets_an_alarm(job: JobContext) -> int:
    return signal.alarm(600)


@job("typed", retry_on=[KeyError], max_attempts=3, backoff="1h")
def retries(job: JobContext) -> None:
    raise Retry("1ms") from ConnectionError("the bank is busy")


@workflow("typed")
def retries_a_step(run: BlockingRun) -> None:
    run.step("charge", lambda: retries(run.context), backoff="1h")


@job("typed")
def traced(job: JobContext) -> str | None:
    return job.traceparent


@job("typed")
def floods(job: JobContext) -> None:
    for number in range(300):
        log.warning("%s \udc80 line %d", "x" * 200, number)


@job("typed", "untyped.*")
def untyped(context: Any, folder: str = "own") -> object:
    context.log.info("from a handler")
    return [context.topic, context.content(), folder]


@job("typed", max_attempts=1)
def mixes_effects(job: JobContext) -> list[Any]:
    return [put("mixed/built", "1"), put("mixed/written", "2").to_wire()]


@job("typed")
def logs_wrongly(job: JobContext) -> None:
    log.warning("%d items", "many")


@job("typed")
def marks(job: JobContext, *keys: str) -> list[Effect]:
    return [put(key, "marked") for key in keys]


@workflow("typed", on="orders.placed", loop="asyncio")
async def fulfil(run: Run, order: Order) -> Receipt:
    await run.sleep("pause", "1ms")
    return await run.child("send", send, order)


@workflow("typed")
def fulfil_all(run: BlockingRun, orders: list[Order]) -> list[Receipt]:
    return run.map("send", send, orders)


@workflow("typed")
def fulfil_with_key(run: BlockingRun, order: Order) -> list[str]:
    return [
        run.child("send", send, order, "position", priority=1).key,
        run.child("send", send.using(key="option"), order=order, key="name").key,
    ]


@job("typed")
def page_size(job: JobContext, limit: int | None = 10) -> int | None:
    return limit


@workflow("typed")
def page_sizes(run: BlockingRun) -> list[int | None]:
    return [
        *run.map("items", page_size, [None, 1]),
        run.child("named", page_size, limit=None),
        run.child("omitted", page_size),
        run.child("positional", page_size, None),
        run.child(name="keywords", target=page_size, input=2),
    ]


@job("typed")
def rename(job: JobContext, id: int = 0, name: str = "", input: str = "", **more: int) -> Any:
    return [id, name, input, more]


@workflow("typed")
def renames(run: BlockingRun) -> list[Any]:
    return [
        run.child("arguments", rename, id=7, name="n", input="i", target=1, priority=1),
        run.child("own id", rename, 7, id=run.id),
    ]


@job("typed")
def miscounts(job: JobContext) -> int:
    return "many"


@workflow("typed", max_attempts=1)
async def divides(run: Run) -> float:
    return 1 / 0


@workflow("typed")
def does_not_await(run: BlockingRun) -> Any:
    return asyncio.sleep(0)
