"""A handler host that starts on first use, for nodes that need one only for webhooks."""

from __future__ import annotations

import trio

from hooks.attempts.attempt import Attempt, Outcome
from hooks.attempts.runner import OnEnd, Runner, Stop, Tasks
from hooks.handlers.host import Host


class LazyHost(Runner):
    """Runs attempts in a host that loads no modules and can therefore start at any time."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._is_wanted = trio.Event()

    async def run(self) -> None:
        """Wait until the host is needed, then keep it running until cancelled."""
        await self._is_wanted.wait()
        await self._host.keep_alive()

    def prepare(self) -> None:
        """Start the host."""
        self._is_wanted.set()

    async def execute(self, attempt: Attempt) -> Outcome:
        """Start the host if necessary, and run the attempt."""
        self._is_wanted.set()
        return await self._host.execute(attempt)

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        """Start the host if necessary, and begin the attempt."""
        self._is_wanted.set()
        return self._host.begin(attempt, tasks, on_end)
