"""Branches and timeouts, as an application writes them for each event loop.

interpreter.py uses these to run the concurrent parts of generated workflows. A `kind` is `group`,
`gather`, or `race`, in which the first branch to end cancels the others.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import trio

Branch = Callable[[], Coroutine[Any, Any, None]]


class Trio:
    """A nursery, whose own task runs the last branch."""

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def move_on_after(self, seconds: float, body: Branch) -> None:
        with trio.move_on_after(seconds):
            await body()

    async def run_branches(self, kind: str, branches: list[Branch]) -> None:
        async def run(branch: Branch) -> None:
            await branch()
            if kind == "race":
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for branch in branches[:-1]:
                nursery.start_soon(run, branch)
            await run(branches[-1])


class Asyncio:
    """A task group, or `gather`."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def move_on_after(self, seconds: float, body: Branch) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await body()

    async def run_branches(self, kind: str, branches: list[Branch]) -> None:
        if kind == "gather":
            await asyncio.gather(*(branch() for branch in branches))
            return
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(branch()) for branch in branches]
            if kind == "race":
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
