"""Track whether the cluster is healthy, for guarantees that only hold without faults.

An upper bound on time ("the waiter gets the reply at once") does not apply while a link may be cut.
Workloads check such bounds only for intervals in which the cluster was healthy throughout.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.violation import Violation
from tremula.errors import TremulaError

POLL_S: Final = 0.1
SETTLE_S: Final = 0.5
"""Messages that a slow link still holds arrive within this time after the cluster looks healthy."""


async def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition until it is true."""
    while not condition():  # noqa: ASYNC110 - nodes do not signal what workloads wait for
        await trio.sleep(POLL_S)


class Health:
    """The cluster is healthy when the faults are over and all members keep up with one leader."""

    def __init__(self, world: Environment) -> None:
        self.since_s = math.inf  # start of the current healthy interval
        self._world = world

    async def run(self) -> None:
        """Poll the nodes until cancelled."""
        term = committed = 0
        while True:
            await trio.sleep(POLL_S)
            leader = self._world.leader()
            if leader is None or not self._all_follow(leader.name, term, committed):
                self.since_s = math.inf
            else:
                self.since_s = min(self.since_s, trio.current_time() + SETTLE_S)
            if leader is not None:
                term, committed = leader.core.term, leader.core.commit_index

    def has_lasted(self, seconds: float) -> bool:
        """Return whether the cluster has been healthy for this long."""
        return self.since_s + seconds <= trio.current_time()

    async def wait(self, seconds: float = 0) -> None:
        """Wait until the cluster has been healthy for this long."""
        await wait_until(lambda: self.has_lasted(seconds))

    async def probe(self, check: Callable[[], Awaitable[None]]) -> None:
        """Run a check that needs a healthy cluster, and repeat it if a fault may have failed it."""
        while True:
            await self.wait()
            began_s, failure = trio.current_time(), None
            try:
                await check()
            except* (Violation, TremulaError) as group:
                failure = group.exceptions[0]
            if failure is None:
                return
            await trio.sleep(2 * POLL_S)  # until the next poll has seen a fault
            if self.since_s <= began_s:
                raise Violation(f"in a healthy cluster: {failure}") from failure

    def _all_follow(self, leader: str, term: int, committed: int) -> bool:
        world = self._world
        if not world.faults.is_over or world.is_in_liveness_phase or world.is_changing_members:
            return False
        return all(
            machine.is_up
            and machine.has_core
            and (machine.core.leader, machine.core.term) == (leader, term)
            and machine.core.applied_index >= committed
            for machine in world.members()
        )
