"""Hooks share one process and its globals. It is restarted whenever it ends."""

from typing import Final

from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.processes.resources import resident_bytes
from tremula.runtime.supervisor.call import Call
from tremula.runtime.supervisor.child import Child, Fate
from tremula.runtime.supervisor.pool import Pool

SUSPECT_GROUPS: Final = 4  # more would take longer, and fewer would repeat the innocent more often


class HookPool(Pool):
    """Runs an interrupted attempt again, unknown to the hook service."""

    isolated_max = 1

    @property
    def main(self) -> Child | None:
        return self._general[0] if self._general else None

    def start_process(self) -> None:
        """Start the process before the first call needs it."""
        self._grow(self._general)

    def _choose(self, call: Call) -> Child | None:
        """A successor starts only afterwards, because the code may hold a port or a lock."""
        child = self.main or self._grow(self._general)
        if child is None or child.is_ending:
            return None
        child.is_shared = True
        return child

    def _place(self, call: Call) -> bool:
        """Suspects run in smaller groups after each crash, until the culprit is alone."""
        if call.group_max == 1:
            return super()._place(call)
        child = self._isolated[0] if self._isolated else self._grow(self._isolated)
        if child is None or not child.takes_calls:
            return False
        if any(len(child.calls) >= each.group_max for each in (call, *child.calls.values())):
            return False
        child.is_shared = True
        call.cut()
        child.add(call)
        return True

    def _on_end(self, child: Child, call: Call, outcome: Outcome | None, fate: Fate) -> None:
        if fate is Fate.SUSPECTED:
            call.is_suspect = True
            call.group_max = max(1, len(child.calls) // SUSPECT_GROUPS)
        super()._on_end(child, call, outcome, fate)

    def _repeat(self, call: Call, fate: Fate) -> None:
        if fate is Fate.EXPIRED or (call.is_stopped and not call.is_overdue) or self._is_closing:
            return call.on_end(None)
        call.is_stopped = call.is_overdue = False
        self.start(call)

    def _tend(self) -> bool:
        """Restart without waiting for an event: the code may have tasks of its own."""
        is_missing = self.restarts > 0 and not (self._general or self._is_closing)
        if is_missing:
            self.start_process()
        self._check_memory()
        return super()._tend() or is_missing

    def _check_memory(self) -> None:
        """Only after a call, or a process that starts above the limit would restart forever."""
        limit = self._limits.max_memory
        child = self.main
        if limit and child and child.is_shared and child.is_ready and not child.is_ending:
            pid = child.keeper.pid
            if pid is not None and resident_bytes(pid) > limit:
                log.info("process %s is replaced, because it exceeds --max-memory", pid)
                child.retire()
