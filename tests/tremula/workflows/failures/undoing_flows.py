"""Workflows that clean up after a bug of their own. The tests replace `note`."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from math import inf
from typing import Any

import trio

from simulation.workflows import loops
from tremula import BlockingRun, GiveUp, HookContext, Run, StepFailed, current_step, hook, workflow

FIXED = "SHOP_IS_FIXED"  # an environment variable, which stands for a deploy
SHAPES: dict[str, Callable[[Run], Awaitable[Any]]] = {}


def note(name: str) -> None:
    raise NotImplementedError


def is_fixed() -> bool:
    return bool(os.environ[FIXED])


def bug() -> None:
    if not is_fixed():
        raise KeyError("address")


def shape(function: Callable[[Run], Awaitable[Any]]) -> Callable[[Run], Awaitable[Any]]:
    SHAPES[function.__name__] = function
    return function


def loop() -> loops.Trio | loops.Asyncio:
    return loops.Trio() if trio.lowlevel.in_trio_task() else loops.Asyncio()


def shielded() -> Any:
    return trio.CancelScope(shield=True) if trio.lowlevel.in_trio_task() else nullcontext()


async def do(run: Run, name: str, **options: Any) -> None:
    await run.step(name, note, name, **options)


async def sell(run: Run) -> None:
    await do(run, "charge")
    bug()
    await do(run, "ship")


@workflow("shop", backoff=["1s"], max_attempts=3)
async def order(run: Run, name: str) -> None:
    await SHAPES[name](run)


@workflow("shop", backoff=["1s"], retry_after_cleanup=True)
async def lenient(run: Run) -> None:
    await in_except(run)


@workflow("shop", backoff=["1s"], retry_after_cleanup=False)
def blocking(run: BlockingRun, pauses: bool) -> None:
    try:
        run.step("charge", note, "charge")
        bug()
        run.step("ship", note, "ship")
    except Exception:
        run.step("refund", note, "refund")
        if pauses:
            run.wait_for_signal("go")
        raise


@workflow("shop")
async def refund_run(run: Run) -> None:
    await do(run, "refund")


@hook("refunds")
def refund_hook(context: HookContext) -> None:
    note("refund")


async def undoing(run: Run, undo: Callable[[], Awaitable[Any]]) -> None:
    try:
        await sell(run)
    except Exception:
        await undo()
        raise


@shape
async def in_except(run: Run) -> None:
    await undoing(run, partial(do, run, "refund"))


@shape
async def in_finally(run: Run) -> None:
    try:
        await sell(run)
    finally:
        await do(run, "refund")


@shape
async def in_context_manager(run: Run) -> None:
    @asynccontextmanager
    async def held() -> AsyncIterator[None]:
        try:
            yield
        finally:
            await do(run, "refund")

    async with held():
        await sell(run)


@shape
async def as_child(run: Run) -> None:
    await undoing(run, lambda: run.child("refund", refund_run))


@shape
async def as_call(run: Run) -> None:
    await undoing(run, lambda: run.call("refund", refund_hook))


@shape
async def in_new_tasks(run: Run) -> None:
    branches = [partial(do, run, "refund"), partial(loop().sleep, 0)]
    await undoing(run, partial(loop().run_branches, "gather", branches))


@shape
async def in_a_branch(run: Run) -> None:
    await loop().run_branches("group", [partial(in_except, run), partial(loop().sleep, 0)])


async def beside(run: Run, wait: Callable[[], Awaitable[Any]]) -> None:
    async def hold() -> None:
        try:
            await wait()
        finally:
            with shielded():
                await do(run, "refund")

    await loop().run_branches("group", [hold, partial(sell, run)])


@shape
async def in_a_cancelled_sibling(run: Run) -> None:
    await beside(run, partial(loop().sleep, inf))


@shape
async def in_an_interrupted_sibling(run: Run) -> None:
    try:
        await beside(run, partial(run.sleep, "hold", "1d"))
    finally:
        await run.wait_for_signal("go")


@shape
async def as_another_error(run: Run) -> None:
    try:
        await in_except(run)
    except KeyError:
        raise GiveUp("refunded") from None


@shape
async def in_the_handler_of_a_failure(run: Run) -> None:
    async def fail() -> None:
        raise GiveUp("no express delivery")

    try:
        await run.step("express", fail)
    except StepFailed:
        await in_except(run)


@shape
async def during_the_refund(run: Run) -> None:
    async def refund() -> None:
        note("refund again" if current_step().may_have_run else "refund")
        await loop().sleep(0 if current_step().may_have_run else inf)

    await undoing(run, lambda: run.step("refund", refund))


@shape
async def during_the_refund_in_a_handler(run: Run) -> None:
    async def fail() -> None:
        raise GiveUp("no express delivery")

    try:
        await run.step("express", fail)
    except StepFailed:
        await during_the_refund(run)


@shape
async def with_an_alert(run: Run) -> None:
    await undoing(run, partial(do, run, "alert", harmless=True))


async def fall_back(run: Run) -> None:
    try:
        bug()
    except KeyError:
        await do(run, "default")
    await run.wait_for_signal("go")


@shape
async def with_a_fallback(run: Run) -> None:
    if is_fixed():
        await do(run, "added")
    await do(run, "charge")
    await fall_back(run)
    await do(run, "ship")


@shape
async def with_a_late_fallback(run: Run) -> None:
    async def late() -> None:
        await loop().sleep(0.05)
        with suppress(KeyError):
            try:
                raise KeyError("always")
            finally:
                await do(run, "default")

    async def other() -> None:
        await do(run, "charge")
        await run.wait_for_signal("go")
        await do(run, "ship")

    await loop().run_branches("group", [late, other])


@shape
async def with_a_fallback_in_a_task(run: Run) -> None:
    async def look_up() -> None:
        try:
            bug()
        except KeyError:
            await do(run, "default")

    task = asyncio.create_task(look_up())
    await asyncio.sleep(0.05)
    await task
    await run.wait_for_signal("go")
    await do(run, "ship")


@shape
async def with_a_fallback_beside_a_wait(run: Run) -> None:
    async def look_up() -> None:
        try:
            bug()
        except KeyError:
            await do(run, "default")

    await loop().run_branches("group", [look_up, partial(run.wait_for_signal, "go")])
    await do(run, "ship")


@shape
async def with_a_fallback_in_a_replay(run: Run) -> None:
    try:
        if is_fixed():
            raise KeyError("only in a replay")
    except KeyError:
        await do(run, "default")
    await do(run, "charge")
    await loop().run_branches("group", [partial(run.wait_for_signal, n) for n in ("go", "end")])
    await do(run, "ship")


@shape
async def in_a_task_that_is_awaited_later(run: Run) -> None:
    task = asyncio.create_task(in_except(run))
    await asyncio.sleep(0.05)
    await run.wait_for_signal("go")
    await task


@shape
async def after_a_timeout(run: Run) -> None:
    async def hold() -> None:
        try:
            await run.sleep("hold", "1d")
        finally:
            with shielded():
                await do(run, "release")

    await loop().move_on_after(0.1, hold)
    bug()
    await do(run, "ship")


@shape
async def in_a_refund_that_fails(run: Run) -> None:
    def refund() -> None:
        note("refund")
        raise GiveUp("the bank's response was lost")

    await undoing(run, lambda: run.step("refund", refund))


@shape
async def swallowed_after_the_refund(run: Run) -> None:
    with suppress(KeyError):
        await in_except(run)
    await run.wait_for_signal("go")


@shape
async def in_a_replay(run: Run) -> None:
    try:
        await do(run, "hold")
        if is_fixed():
            raise ConnectionError("only in a replay")
    finally:
        await do(run, "release")
    await run.wait_for_signal("go")


@shape
async def after_a_failed_step(run: Run) -> None:
    def ship() -> None:
        raise GiveUp("no courier")

    try:
        await (do(run, "ship") if is_fixed() else run.step("post", ship))
    except StepFailed:
        await do(run, "refund")
        raise


@shape
async def after_restarts(run: Run) -> None:
    await run.restart("in_except")
