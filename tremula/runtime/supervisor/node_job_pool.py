"""The jobs of a node, which has a high concurrency and should use few processes for it."""

from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.supervisor.call import Call
from tremula.runtime.supervisor.child import Child, Fate
from tremula.runtime.supervisor.job_pool import JobPool
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.queueing_child import QueueingChild


class NodeJobPool(JobPool):
    child_class = QueueingChild
    fallback: Pool | None = None  # takes the jobs for which no process starts

    def stop(self, call: Call, kill_after_s: float) -> None:
        is_here = call in self._waiting or any(call.id in each.calls for each in self.children)
        if is_here or self.fallback is None:
            super().stop(call, kill_after_s)
        else:
            self.fallback.stop(call, kill_after_s)

    def _must_share(self, call: Call) -> bool:
        alone = sum(not each.is_shared for each in self._general if each.calls)
        return call.may_share or alone >= self._limits.alone_max

    def _find(self, call: Call, is_shared: bool) -> Child | None:
        """Prefer a busy process, so that async jobs keep sharing their globals."""
        for child in self._general:
            if self._can_join(child, call) if is_shared else child.can_queue(call):
                return child
        return next((each for each in self._general if each.is_idle), None)

    def _can_join(self, child: Child, call: Call) -> bool:
        """A sync workflow may have to be killed, which must not repeat a job."""
        if not (child.is_shared and child.calls and child.takes_calls):
            return False
        neighbour = next(iter(child.calls.values()))
        return neighbour.may_share == call.may_share or not self._limits.alone_max

    def _grow(self, group: list[Child]) -> Child | None:
        """At most double the processes at a time, because the jobs may turn out to be quick."""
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
