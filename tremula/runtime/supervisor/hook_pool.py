"""Hooks share one process and its globals. It is restarted whenever it ends."""

from tremula.runtime.calls.logs import log
from tremula.runtime.processes.resources import resident_bytes
from tremula.runtime.supervisor.call import Call
from tremula.runtime.supervisor.child import Child, Fate
from tremula.runtime.supervisor.pool import Pool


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

    def _repeat(self, call: Call, fate: Fate) -> None:
        if fate is Fate.EXPIRED or (call.is_stopped and not call.is_overdue) or self._is_closing:
            return call.on_end(None)
        call.is_stopped = call.is_overdue = False
        call.is_suspect |= fate is Fate.SUSPECTED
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
