"""The queues that a node works on, by the handlers that it has for their jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import trio

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.execution.history import History
from hooks.execution.runner import Runner
from hooks.jobs.attempts import JobAttempts
from hooks.jobs.pool import Pool
from hooks.limits import HookLimits
from hooks.ports import ClusterPort


class Workers:
    """A pool for each queue."""

    def __init__(
        self,
        port: ClusterPort,
        runners: Mapping[HandlerType, Runner],
        limits: HookLimits,
        history: History,
        predecessor: Workers | None = None,
    ) -> None:
        """Jobs that `predecessor` still runs after a reload count toward `concurrency`."""
        self._free: dict[str, trio.CapacityLimiter] = predecessor._free if predecessor else {}
        self._port = port
        self._attempts = JobAttempts(port, runners, limits, history)
        self._places_max = limits.attempts_in_flight_max
        self._pools: list[Pool] = []
        self._wanted: dict[str, tuple[HandlerDefinition, ...]] = {}
        self._is_retired = False

    @property
    def under_way(self) -> int:
        """Jobs that are in hand."""
        return sum(len(pool.in_hand) for pool in self._pools)

    def running(self) -> Counter[str]:
        """How many jobs each handler is at, those that are at none among them."""
        found = Counter({each.name: 0 for some in self._wanted.values() for each in some})
        for pool in self._pools:
            for name, count in pool.running().items():
                found[name] = count
        return found

    def follow(self, handlers: Iterable[HandlerDefinition], nursery: trio.Nursery) -> None:
        """Work with these handlers from now on; what has begun ends as it was."""
        if self._is_retired:
            return
        wanted: dict[str, tuple[HandlerDefinition, ...]] = {}
        for handler in handlers:
            if handler.queue is not None:
                wanted[handler.queue] = (*wanted.get(handler.queue, ()), handler)
        if wanted == self._wanted:
            return
        for pool in self._pools:
            if wanted.get(pool.queue) != pool.handlers:
                pool.retire()
        for queue, some in wanted.items():
            if self._wanted.get(queue) != some:
                for each in some:
                    free = self._free.setdefault(each.name, trio.CapacityLimiter(each.concurrency))
                    free.total_tokens = each.concurrency
                pool = Pool(self._port, self._attempts, queue, some, self._places_max, self._free)
                self._pools.append(pool)
                nursery.start_soon(self._run, pool)
        self._wanted = wanted

    def retire(self) -> None:
        """Take no more jobs."""
        self._is_retired = True
        for pool in self._pools:
            pool.retire()

    def stop(self) -> None:
        """Give back what still runs."""
        for pool in self._pools:
            pool.stop()

    async def wait_ended(self) -> None:
        """Wait until all is written down that was taken."""
        for pool in list(self._pools):
            await pool.ended.wait()

    async def _run(self, pool: Pool) -> None:
        await pool.run()
        self._pools.remove(pool)
