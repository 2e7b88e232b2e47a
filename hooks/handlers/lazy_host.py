"""A handler host that starts when somebody needs it: for the webhooks of the cluster, on a node
that has no other use for one."""

from __future__ import annotations

import trio

from hooks.execution.attempt import Attempt, Outcome
from hooks.execution.runner import OnEnd, Runner, Stop, Tasks
from hooks.handlers.host import Host


class LateHost(Runner):
    """Makes attempts in a host that has no modules, and so starts whenever it is asked to."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._is_wanted = trio.Event()

    async def run(self) -> None:
        """Until cancelled."""
        await self._is_wanted.wait()
        await self._host.keep_alive()

    async def execute(self, attempt: Attempt) -> Outcome:
        """See `Runner`."""
        self._is_wanted.set()
        return await self._host.execute(attempt)

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        """See `Runner`."""
        self._is_wanted.set()
        return self._host.begin(attempt, tasks, on_end)
