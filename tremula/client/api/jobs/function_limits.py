"""Prefetch jobs for functions that have a `concurrency`, without giving them further slots.

Suppose that a worker has 10 slots, and one function has `concurrency=2`. Jobs of that function must
not fill the slots while they wait, so the cluster leases the worker only a limited number of them.
A limit of 2 would leave a quick function idle during each round trip. So `adapt` raises it by the
number of jobs that the function has finished since the last call.

The extra jobs wait here, without a slot. If one waits too long, they are all released, and the
limit falls back. This module does no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from tremula.groups.lease import JOBS_AHEAD_MAX
from tremula.jobs.routes import Routes

if TYPE_CHECKING:
    from tremula.client.api.groups.delivery import Delivery
    from tremula.jobs.definition import Policy

WAIT_S_MAX: Final = 0.5
"""A prefetched job that waits this long is released to other workers."""


@dataclass(eq=False, slots=True)
class _Function:
    concurrency: int
    prefetch: int = 0
    running: int = 0
    finished: int = 0  # since the last call of `adapt`
    waiting: deque[tuple[Delivery, float]] = field(default_factory=deque)  # and since when


class FunctionLimits:
    """The limited functions of one member of a queue."""

    def __init__(self) -> None:
        self._limited: dict[str, _Function] = {}
        self._routes: Routes[_Function | None] = Routes(())
        self._running: dict[Delivery, _Function] = {}
        self._backlogged: dict[_Function, None] = {}  # those that have waiting jobs

    def set_functions(self, policies: Mapping[str | None, Policy], slots: int) -> None:
        """Limit the functions whose `concurrency` leaves slots to others."""
        self._limited = {
            name: _Function(policy.concurrency)
            for name, policy in policies.items()
            if name is not None and len(policies) > 1
            if policy.concurrency and policy.concurrency < slots
        }
        self._routes = Routes((name, self._limited.get(name or "")) for name in policies)

    def leases_max(self, name: str) -> int | None:
        """Return how many jobs of a function the cluster may lease, or None for any number."""
        function = self._limited.get(name)
        return None if function is None else function.concurrency + function.prefetch

    @property
    def has_waiting(self) -> bool:
        return bool(self._backlogged)

    def is_waiting(self, job_id: int) -> bool:
        return any(job.revision == job_id for each in self._backlogged for job, _ in each.waiting)

    def admit(self, delivery: Delivery, now: float) -> bool:
        """Return whether a job may start. Otherwise keep it for `take_startable`. Hot path."""
        function = self._routes.find(delivery.event.topic) if self._limited else None
        if function is None:
            return True
        if function.running < function.concurrency:
            function.running += 1
            self._running[delivery] = function
            return True
        function.waiting.append((delivery, now))
        self._backlogged[function] = None
        return False

    def take_startable(self) -> Delivery | None:
        """Remove and return a waiting job whose function has capacity again. Hot path."""
        for function in self._backlogged:
            if function.running < function.concurrency:
                delivery, _ = function.waiting.popleft()
                if not function.waiting:
                    del self._backlogged[function]
                return delivery
        return None

    def take_waiting(self) -> list[Delivery]:
        """Remove and return all waiting jobs."""
        return [each for function in list(self._backlogged) for each in self._empty(function)]

    def finish(self, delivery: Delivery) -> bool:
        """Record the end of a job, and return whether to send its outcome at once. Hot path.

        That is needed when few prefetched jobs are left, because the cluster leases the next one
        only after the outcome has committed.
        """
        function = self._running.pop(delivery, None)
        if function is None:
            return False
        function.running -= 1
        function.finished += 1
        return len(function.waiting) * 2 <= function.prefetch

    def adapt(self, now: float) -> list[Delivery]:
        """Adapt the limits to the functions' speed. Remove and return the jobs to release."""
        for function in self._limited.values():
            # Each change is a write, so small ones are not made.
            if function.finished > max(function.concurrency, 2 * function.prefetch):
                function.prefetch = min(function.finished, JOBS_AHEAD_MAX)
            function.finished = 0
        overdue: list[Delivery] = []
        for function in list(self._backlogged):
            _, since = function.waiting[0]
            if now - since >= WAIT_S_MAX:
                function.prefetch = 0
                overdue += self._empty(function)
        return overdue

    def _empty(self, function: _Function) -> list[Delivery]:
        deliveries = [delivery for delivery, _ in function.waiting]
        function.waiting.clear()
        del self._backlogged[function]
        return deliveries
