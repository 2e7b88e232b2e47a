"""Workflows that use the timers of asyncio and trio. Each form returns whether its timer won."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from tremula import Run, workflow

Work = Callable[[], Awaitable[Any]]
HOUR_S = 3_600


async def timeout(work: Work, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await work()
    except TimeoutError:
        return True
    return False


async def wait_for(work: Work, seconds: float) -> bool:
    try:
        await asyncio.wait_for(work(), seconds)
    except TimeoutError:
        return True
    return False


async def wait(work: Work, seconds: float) -> bool:
    done, _ = await asyncio.wait([asyncio.ensure_future(work())], timeout=seconds)
    return not done


async def sleep(work: Work, seconds: float) -> bool:
    tasks = [asyncio.ensure_future(each) for each in (work(), asyncio.sleep(seconds))]
    done, (loser,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    loser.cancel()
    return tasks[1] in done


async def move_on_after(work: Work, seconds: float) -> bool:
    with trio.move_on_after(10 * HOUR_S), trio.move_on_after(seconds) as scope:
        await work()
    return scope.cancelled_caught


async def fail_after(work: Work, seconds: float) -> bool:
    async def branch() -> None:
        await work()

    try:
        with trio.fail_after(seconds):
            async with trio.open_nursery() as tasks:
                tasks.start_soon(branch)
    except trio.TooSlowError:
        return True
    return False


async def trio_sleep(work: Work, seconds: float) -> bool:
    async def alarm() -> None:
        await trio.sleep(seconds)
        tasks.cancel_scope.cancel()

    async with trio.open_nursery() as tasks:
        tasks.start_soon(alarm)
        await work()
        tasks.cancel_scope.cancel()
        return False
    return True


FORMS = {
    "on_asyncio": [timeout, wait_for, wait, sleep],
    "on_trio": [move_on_after, fail_after, trio_sleep],
}


async def race(run: Run, form: Any, kind: str) -> bool:
    async def work() -> None:
        await run.sleep("first", "40m")  # the timer must not start again after this
        await run.step("between", abs, 1)
        if kind == "child":
            await run.child("child", "nobody/works")
        elif kind == "sleep":
            await run.sleep("second", "40m")
        else:
            await run.wait_for_signal("go")

    has_won: bool = await form(work, HOUR_S)
    run.set_status(has_won)
    await run.sleep("replay", "2h")
    return has_won


@workflow("timed", loop="asyncio")
async def on_asyncio(run: Run, case: tuple[int, str]) -> bool:
    return await race(run, FORMS["on_asyncio"][case[0]], case[1])


@workflow("timed", loop="trio")
async def on_trio(run: Run, case: tuple[int, str]) -> bool:
    return await race(run, FORMS["on_trio"][case[0]], case[1])


@workflow("timed", loop="asyncio")
async def reminding(run: Run) -> int:
    reminders = 0
    while await timeout(lambda: run.wait_for_signal("go"), HOUR_S):
        reminders = await run.step("remind", abs, reminders + 1)
    return reminders


@workflow("timed", loop="asyncio")
async def polling(run: Run) -> None:
    task = asyncio.create_task(run.wait_for_signal("go"))
    while not task.done():  # noqa: ASYNC110
        await asyncio.sleep(60)  # sleep: on virtual time


@workflow("timed", loop="trio")
async def uncaught(run: Run) -> None:
    with trio.fail_after(HOUR_S):
        await run.wait_for_signal("go")


@workflow("timed", loop="asyncio")
async def uncaught_on_asyncio(run: Run, form: str) -> None:
    go = run.wait_for_signal("go")
    if form == "wait_for":
        await asyncio.wait_for(go, HOUR_S)
    else:
        async with asyncio.timeout(HOUR_S):
            await (asyncio.gather(go, run.sleep("beside", "1m")) if form == "gather" else go)


@workflow("timed", loop="asyncio")
async def failing_later(run: Run) -> None:
    await timeout(lambda: run.wait_for_signal("go"), HOUR_S)
    await run.step("next", abs, 1)
    raise TimeoutError


@workflow("timed", loop="trio")
async def cleaning(run: Run) -> None:
    with trio.move_on_after(HOUR_S):
        try:
            await run.wait_for_signal("go")
        finally:
            await run.wait_for_signal("cleaned")


@workflow("timed", loop="asyncio")
async def guarded(run: Run) -> int:
    for _ in range(3):
        async with asyncio.timeout(2 * HOUR_S), asyncio.timeout(HOUR_S):
            await run.sleep("nap", "1m")
    return await run.step("last", abs, 1)


@workflow("timed", loop="asyncio")
async def measuring(run: Run) -> float:
    async def read_clock() -> float:
        return asyncio.get_running_loop().time()

    async with asyncio.timeout(HOUR_S):
        await run.step("read", read_clock)
    return asyncio.get_running_loop().time()


@workflow("timed", loop="trio")
async def measuring_on_trio(run: Run) -> float:
    async def read_clock() -> float:
        return trio.current_time()

    with trio.move_on_after(HOUR_S):
        await run.step("read", read_clock)
    return trio.current_time()
