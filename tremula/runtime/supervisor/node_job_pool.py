"""The jobs of a node, which has a high concurrency and should use few processes for it."""

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.supervisor.call import Call
from tremula.runtime.supervisor.child import Child, Fate
from tremula.runtime.supervisor.job_pool import JobPool
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.queueing_child import QueueingChild


class NodeJobPool(JobPool):
    child_class = QueueingChild
    fallback: Pool | None = None  # takes the jobs for which no process starts
    stateful: Collection[str] = ()  # the ids of functions whose jobs must share a process

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._homes: dict[bool, Child] = {}  # the shared processes, by `_stays_apart`

    def stop(self, call: Call, kill_after_s: float) -> None:
        is_here = call in self._waiting or any(call.id in each.calls for each in self.children)
        if is_here or self.fallback is None:
            super().stop(call, kill_after_s)
        else:
            self.fallback.stop(call, kill_after_s)

    def use_one_process(self) -> None:
        """Let any process take any job from now on, because a second one does not start."""
        self._limits = replace(self._limits, alone_max=0)
        self._general = self._isolated = [*dict.fromkeys(self._general + self._isolated)]

    def _must_share(self, call: Call) -> bool:
        alone = sum(not each.is_shared for each in self._general if each.calls)
        _, function_id = call.request.route
        return call.may_share or function_id in self.stateful or alone >= self._limits.alone_max

    def _choose(self, call: Call) -> Child | None:
        child = super()._choose(call)
        if child is not None and child.is_shared:
            self._homes[self._stays_apart(call)] = child
        return child

    def _find(self, call: Call, is_shared: bool) -> Child | None:
        """Jobs that share a process keep it even while it is idle, and with it their globals."""
        if is_shared:
            home = self._homes.get(self._stays_apart(call))
            if home in self._general and home.is_shared and home.takes_calls:
                return home
        elif busy := next((each for each in self._general if each.can_queue(call)), None):
            return busy
        reserved = self._homes.values() if self._limits.alone_max else ()
        return next((each for each in self._general if each.is_idle and each not in reserved), None)

    def _stays_apart(self, call: Call) -> bool:
        """A sync workflow may have to be killed, which must not repeat a job."""
        return call.may_share and self._limits.alone_max > 0

    def _grow(self, group: list[Child]) -> Child | None:
        """At most double the processes at a time, because the jobs may turn out to be quick."""
        if self._tainted.is_full:
            return None
        starting = sum(not each.is_ready for each in group)
        return super()._grow(group) if starting < max(1, len(group) - starting) else None

    def _on_end(self, child: Child, call: Call, outcome: Outcome | None, fate: Fate) -> None:
        super()._on_end(child, call, outcome, fate)
        if self._waiting:
            self._place_waiting()

    def _repeat(self, call: Call, fate: Fate) -> None:
        if fate is Fate.NOT_STARTED and self.fallback is not None:
            self.fallback.start(call)
        else:
            super()._repeat(call, fate)

    def _tend(self) -> bool:
        has_more = super()._tend()
        if self.fallback is not None and not self.can_start:
            waiting, self._waiting = self._waiting, {}
            for call in waiting:
                self.fallback.start(call)
        return has_more
