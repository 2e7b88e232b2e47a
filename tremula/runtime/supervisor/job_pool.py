"""A sync job has a process to itself, and async jobs share a few."""

from __future__ import annotations

from typing import Final

from tremula.runtime.calls.outcomes import Postponed
from tremula.runtime.supervisor.call import Call
from tremula.runtime.supervisor.child import Child, Fate
from tremula.runtime.supervisor.pool import Pool

ISOLATED_MAX: Final = 8  # concurrent processes for jobs whose shared process has died
RESTART_DELAY_MS: Final = 2_000  # for a job whose process did not start


class JobPool(Pool):
    """Returns an interrupted job to its queue, without counting the attempt."""

    isolated_max = ISOLATED_MAX
    fallback: Pool | None = None  # takes the jobs for which no process starts

    def stop(self, call: Call, kill_after_s: float) -> None:
        is_here = call in self._waiting or any(call.id in each.calls for each in self.children)
        if is_here or self.fallback is None:
            super().stop(call, kill_after_s)
        else:
            self.fallback.stop(call, kill_after_s)

    def _choose(self, call: Call) -> Child | None:
        """Hot path."""
        if self.template is None:
            return None
        is_shared = call.request.route in self.template.async_routes
        if not is_shared and len(self._general) >= self._limits.alone_max:
            alone = sum(not each.is_shared for each in self._general if each.calls)
            is_shared = alone >= self._limits.alone_max
        child = next((each for each in self._general if each.is_idle), None)
        if child is None and is_shared:
            shared = [each for each in self._general if each.is_shared and each.takes_calls]
            if len(shared) >= self._limits.shared_max:
                return min(shared, key=lambda each: len(each.calls))
        child = child or self._grow(self._general)
        if child is not None:
            child.is_shared = is_shared
        return child

    def _repeat(self, call: Call, fate: Fate) -> None:
        if fate is not Fate.NOT_STARTED:
            if fate is not Fate.EXPIRED:
                self._add_suspect(call)
            call.on_end(Postponed())
        elif self.fallback is not None:
            self.fallback.start(call)
        else:
            call.on_end(Postponed(RESTART_DELAY_MS))

    def _tend(self) -> bool:
        has_more = super()._tend()
        while self._waiting and self.fallback is not None and not self.can_start:
            call = next(iter(self._waiting))
            del self._waiting[call]
            self.fallback.start(call)
        return has_more
