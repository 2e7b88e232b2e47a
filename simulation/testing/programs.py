"""Client programs that a scenario starts. Each has its own host, so faults can hit it alone."""

import math
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from typing import Any

import trio

from simulation.node.hosts import Hosts, client_host
from simulation.testing.asyncio_clients import asyncio_client
from simulation.testing.virtual_loop import VirtualLoop
from tremula.client import TrioClient
from tremula.runtime.project import Loop

Main = Callable[[Any], Awaitable[object]]  # of a trio or an asyncio client


class Program:
    """One run of a user's async function, with a client of its own."""

    def __init__(self, run: Hosts, name: str, number: int, main: Main, loop: Loop) -> None:
        """Start the program. `number` must be unique among the run's clients."""
        self.name = name
        self.host = client_host(number)
        self.is_running = True
        self.client: TrioClient | None = None
        self.stalled_until_s = 0.0  # the end of its last freeze, or the time of its crash
        self._run = run
        self._asyncio = VirtualLoop(run, self.host) if loop == "asyncio" else None
        self._scope = trio.CancelScope()
        run.record(name, "starts")
        with run.site.scheduler.on_host(self.host):
            run.site.nursery.start_soon(self._execute, number, main)

    async def _execute(self, number: int, main: Main) -> None:
        try:
            with self._scope:
                async with self._run.open_client(number, self._run.fork_random()) as client:
                    self.client = client
                    await self._call(main, client)
        except Exception as problem:
            if self.is_running:  # what happens to a killed program is not the user's concern
                problem.add_note(f'raised by the program "{self.name}"')
                self._run.fail(problem)
        if self.is_running:
            self.is_running = False
            self._run.record(self.name, "exits")

    async def _call(self, main: Main, client: TrioClient) -> None:
        if self._asyncio is None:
            await main(client)
            return
        with closing(self._asyncio) as loop:
            await loop.run(partial(main, asyncio_client(client, loop)))

    def freeze(self, seconds: float) -> None:
        """Suspend the program for this long. 0 resumes it now."""
        if not self.is_running:
            return
        self._run.site.scheduler.resume(self.host)
        self.stalled_until_s = min(self.stalled_until_s, trio.current_time())
        if seconds:
            self.stalled_until_s = trio.current_time() + seconds
            self._run.stage.record(f"{self.name} is frozen", seconds)
            self._run.site.scheduler.stall(self.host, seconds)

    def crash(self, *, power: bool = False) -> None:
        """Kill the program. Its tasks are suspended, so that they cannot release anything."""
        if self.is_running:
            self.is_running = False
            self.stalled_until_s = trio.current_time()
            self._run.record(self.name, "power loss" if power else "kill -9")
            self._run.site.links.crash(self.host, silent=power)
            self._run.site.scheduler.stall(self.host, math.inf)

    def discard(self) -> None:
        """Let the program's tasks unwind, at the end of the run."""
        self.is_running = False
        self._scope.cancel()
        if self._asyncio is not None:
            self._asyncio.close()
        self._run.site.scheduler.resume(self.host)
