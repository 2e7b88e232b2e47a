"""Place the jobs of a worker or a node in processes, by the `placement` of their calls.

With PROCESS, a sync job has a process to itself, and async jobs share a few. Any other placement
names one process, which its jobs keep even while it is idle, and with it their globals. Jobs for
which the limits allow no process wait.

`Pool` starts and watches the processes, and this subclass chooses among them. It inherits
`template` (the process that forks the others), `_general` (the processes
for ordinary jobs), `_isolated` (those for jobs that were present at a crash), and `_tainted` (those
that are being replaced because sync code was interrupted there).
"""

from typing import Final

import trio

from tremula.runtime.calls.outcomes import Outcome, Postponed
from tremula.runtime.supervisor.call import Fate, SupervisedCall
from tremula.runtime.supervisor.child import Child, Observer
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.queueing_child import QueueingChild
from tremula.runtime.supervisor.settings import ProcessLimits

PROCESS: Final = "process"
_ASYNC: Final = "async"
ISOLATED_MAX: Final = 8  # concurrent processes for jobs whose shared process has died
RESTART_DELAY_MS: Final = 2_000  # for a job whose process did not start


class JobPool(Pool):
    """Returns an interrupted job to its queue, without counting the attempt."""

    isolated_max = ISOLATED_MAX

    def __init__(
        self, limits: ProcessLimits, nursery: trio.Nursery, observer: Observer | None = None
    ) -> None:
        super().__init__(limits, nursery, observer)
        self.child_class = QueueingChild if limits.saves_processes else Child
        self.has_async_limit = False  # there may be far more async jobs than processes
        self.shared_max = limits.shared_max  # the current code may lower it
        self._named: dict[str, Child] = {}  # by placement

    def _choose(self, call: SupervisedCall) -> Child | None:
        """Return a process for a job, or None if the job must wait. Hot path.

        An async job prefers an idle process, then a new one up to `shared_max`, then the least
        busy. A sync job prefers to queue behind quick jobs of its function, then an idle process,
        then a new one.

        With a limit for async jobs, they take no further idle process once they have `shared_max`.
        Sync jobs would replace each, until every job had its own. An async job with one attempt is
        then placed like a sync one, because a neighbour's crash would make it run twice.
        """
        if self.template is None:
            return None
        is_async = call.request.route in self.template.async_routes
        if self.has_async_limit and call.request.runs_once:
            is_async = False
        placement = self._placement_within_limits(call, is_async)
        if placement is None:
            return None
        if placement != PROCESS:
            return self._choose_named(placement)
        if is_async and self.has_async_limit:
            child = self._find_least_busy() or self._find_idle() or self._grow(self._general)
        elif is_async:
            child = self._find_idle() or self._find_least_busy() or self._grow(self._general)
        else:
            child = self._find_queue(call) or self._find_idle() or self._grow(self._general)
        if child is not None:
            child.is_shared = is_async
        return child

    def _placement_within_limits(self, call: SupervisedCall, is_async: bool) -> str | None:
        """Return the job's placement, or None if the limits make it wait.

        `alone_max` limits the processes with one sync job each, and `shared_max` those for async
        jobs.
        """
        limits = self._limits
        if call.placement != PROCESS:
            return call.placement
        if is_async and not limits.shared_max:
            return _ASYNC
        if is_async or len(self._general) < limits.alone_max:
            return PROCESS
        alone = sum(not each.is_shared for each in self._general if each.calls)
        return PROCESS if alone < limits.alone_max else None

    def _choose_named(self, placement: str) -> Child | None:
        child = self._named.get(placement)
        if child in self._general and child.is_shared and child.takes_calls:
            return child
        child = self._find_idle() or self._grow(self._general)
        if child is not None:
            child.is_shared = True
            self._named[placement] = child
        return child

    def _find_idle(self) -> Child | None:
        reserved = self._named.values()
        return next((each for each in self._general if each.is_idle and each not in reserved), None)

    def _find_least_busy(self) -> Child | None:
        """Return a process with async jobs, unless a further one may start."""
        unnamed = [each for each in self._general if each not in self._named.values()]
        shared = [each for each in unnamed if each.is_shared and each.takes_calls]
        if len(shared) < self.shared_max:
            return None
        if self.has_async_limit:  # a blocked loop would collect its share of all further jobs
            shared = [each for each in shared if not _is_loop_busy(each)] or shared
        return min(shared, key=lambda each: len(each.calls))

    def _find_queue(self, call: SupervisedCall) -> Child | None:
        if not self._limits.saves_processes:
            return None
        return next((each for each in self._general if each.can_queue(call)), None)

    def _grow(self, group: list[Child]) -> Child | None:
        if self._limits.saves_processes:
            # At most double the processes at a time, because the jobs may turn out to be quick.
            starting = sum(not each.is_ready for each in group)
            if self._tainted.is_full or starting >= max(1, len(group) - starting):
                return None
        return super()._grow(group)

    def _on_end(
        self, child: Child, call: SupervisedCall, outcome: Outcome | None, fate: Fate
    ) -> None:
        super()._on_end(child, call, outcome, fate)
        if self._waiting:
            self._place_waiting()
        if self._general and not self._general[-1].is_ready and child.is_ready:
            self._relieve_starting(child)

    def _relieve_starting(self, child: Child) -> None:
        """Give a process that has become idle a job that waits for the import of another one."""
        if child is self._find_idle():
            for other in self._general:
                if other.calls and not (other.is_ready or other.is_shared or other.is_ending):
                    return other.take_back()

    def _repeat(self, call: SupervisedCall, fate: Fate) -> None:
        """Hand a job without an outcome back to its queue."""
        # Its process has died, whichever job was the cause. It runs alone next time.
        if fate in (Fate.SUSPECTED, Fate.INNOCENT):
            self._add_suspect(call)
        call.on_end(Postponed(RESTART_DELAY_MS if fate is Fate.NOT_STARTED else 0))


def _is_loop_busy(child: Child) -> bool:
    return child.loop_step("asyncio") is not None or child.loop_step("trio") is not None
