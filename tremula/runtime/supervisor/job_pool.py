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

    def _choose(self, call: Call) -> Child | None:
        """Hot path."""
        if self.template is None:
            return None
        is_shared = call.request.route in self.template.async_routes or self._must_share(call)
        child = self._find(call, is_shared) or self._grow(self._general)
        if child is not None:
            child.is_shared = is_shared
        return child

    def _must_share(self, call: Call) -> bool:
        return False

    def _find(self, call: Call, is_shared: bool) -> Child | None:
        child = next((each for each in self._general if each.is_idle), None)
        if child is None and is_shared:
            shared = [each for each in self._general if each.is_shared and each.takes_calls]
            if len(shared) >= self._limits.shared_max:
                return min(shared, key=lambda each: len(each.calls))
        return child

    def _repeat(self, call: Call, fate: Fate) -> None:
        if fate in (Fate.SUSPECTED, Fate.INNOCENT):
            self._add_suspect(call)
        call.on_end(Postponed(RESTART_DELAY_MS if fate is Fate.NOT_STARTED else 0))
