"""Hooks share one process and its globals. It is restarted whenever it ends.

A successor normally starts only after that end, because the code may hold a port or a lock. The
exception is a *tainted* process: one in which sync code was interrupted, and which only finishes
its running calls. Hooks must not wait for those, so a successor tries to start beside it. If that
fails, or a shut-down callback may not overlap with it, the old process is an *obstacle*, and is
evicted once hooks have waited too long.

If the process crashes, each of its calls is a *suspect*. Suspects run again in a separate process,
in smaller groups after each crash, until the culprit is alone and can be failed.

`Pool` has the lists of processes: `_general` for ordinary calls, and `_isolated` for suspects.
"""

from functools import cached_property
from typing import Final

from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.runtime.processes.resources import resident_bytes
from tremula.runtime.runner.protocol import RECALL
from tremula.runtime.supervisor.call import Fate, SupervisedCall
from tremula.runtime.supervisor.child import Child
from tremula.runtime.supervisor.loop_watch import LoopWatch
from tremula.runtime.supervisor.pool import Pool
from tremula.runtime.supervisor.tainted import HOOK_WAIT_S_MAX

# The number of groups into which a crash splits its calls. More would take longer, and fewer would
# repeat innocent calls more often.
SUSPECT_GROUPS: Final = 4
CALLS_WAIT_S: Final = 0.1  # for the calls of a tainted process, before its successor starts
LONG_WAIT_S: Final = 1.0  # for shut-down callbacks, after which the log names them


class HookPool(Pool):
    """The hooks' process. It repeats the attempts that a crash has hit through no known fault."""

    isolated_max = 1
    _has_had_process = False
    _awaits_successor = False  # of a tainted process
    _blocker: Child | None = None  # a tainted process beside which no successor has started
    _evicted: Child | None = None  # the last one that was killed to make way for its successor
    _reported: Child | None = None  # the last one whose shut-down callbacks the log has named

    @cached_property
    def _loops(self) -> tuple[LoopWatch, ...]:
        return LoopWatch("asyncio"), LoopWatch("trio")

    @property
    def main(self) -> Child | None:
        """The newest process for ordinary calls."""
        return self._general[-1] if self._general else None

    @property
    def is_replacing(self) -> bool:
        """Whether new calls must wait for the successor of a tainted process."""
        main = self.main
        return main.is_tainted if main and main.is_ready else self._awaits_successor

    @property
    def awaits_shutdown(self) -> bool:
        """Whether calls have waited long for the shut-down callbacks of a tainted process."""
        return self._reported is not None and self._reported is self._obstacle()

    def is_stalled(self, hook: str) -> bool:
        """Return whether a new call would wait for a process, or for a blocked event loop."""
        main = self.main
        if main is None:
            return self._has_had_process or not self.can_start
        is_blocked = any(hook in each.blocked_hooks for each in self._loops)
        return main.is_ending or not main.is_ready or is_blocked

    def recall(self, hook: str) -> None:
        """End a hook's calls that wait for a process or an event loop, without an outcome."""
        unsent = [
            call for each in self.children if not each.is_ready for call in each.calls.values()
        ]
        for call in (*self._waiting, *unsent):
            if call.request.handler == hook and call.job_id is None:
                self.stop(call, 0.0)
        main = self.main
        if main is not None and any(each.is_in_use(main) for each in self._loops):
            main.send(RECALL, hook)

    def _retire_if_tainted(self, child: Child) -> None:
        self._awaits_successor = self.is_replacing
        super()._retire_if_tainted(child)

    def start_process(self) -> None:
        """Start the process if it is missing, and need not wait for its predecessor."""
        predecessor = self.main
        if predecessor is None or self._may_start_beside(predecessor):
            child = self._grow(self._general)
            if child is not None:
                child.predecessor = predecessor

    def _may_start_beside(self, child: Child) -> bool:
        if child not in self._tainted.children or self._obstacle() is not None:
            return False
        return self._tainted.age_s(child) >= CALLS_WAIT_S

    def _obstacle(self) -> Child | None:
        """Return the tainted process that must exit before a successor can start."""
        if self._blocker in self._tainted.children:
            return self._blocker
        # A doomed process runs no shut-down callbacks, and may have to wait for a long job.
        exiting = [each for each in self._tainted.children if each.was_killed or not each.is_doomed]
        if self.main in exiting and self.main.before_successor:
            return self.main
        return exiting[0] if exiting and self._tainted.is_full else None

    def _on_failed_start(self, child: Child, allowed_s: float) -> None:
        if child.predecessor is None:
            super()._on_failed_start(child, allowed_s)
        else:
            self._blocker = child.predecessor

    def _choose(self, call: SupervisedCall) -> Child | None:
        """Return the hooks' process, after starting it if needed, or None if the call must wait."""
        if self.main is None:
            self.start_process()
        child = self.main
        if child is None or child.is_ending:
            return None
        child.is_shared = True
        return child

    def _place(self, call: SupervisedCall) -> bool:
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

    def _on_end(
        self, child: Child, call: SupervisedCall, outcome: Outcome | None, fate: Fate
    ) -> None:
        """Decide who is to blame for a call's end, before the pool reports or repeats the call."""
        if fate is Fate.RETURNED and child.is_tainted and _is_victim(child, call, outcome):
            call.was_excused |= outcome is not None
            call.cut()
            fate = Fate.INNOCENT
        elif fate is Fate.SUSPECTED and child is self._evicted:
            fate = Fate.INNOCENT
        elif fate is Fate.SUSPECTED:
            call.is_suspect = True
            call.group_max = max(1, len(child.calls) // SUSPECT_GROUPS)
        super()._on_end(child, call, outcome, fate)

    def _repeat(self, call: SupervisedCall, fate: Fate) -> None:
        """Run a call again, unless its lease has ended, it was withdrawn, or the pool closes."""
        if fate is Fate.EXPIRED or (call.is_stopped and not call.is_overdue) or self._is_closing:
            return call.on_end(None)
        call.is_stopped = call.is_overdue = False
        self.start(call)

    def _tend(self) -> bool:
        """Run the periodic checks, and return whether more are needed.

        A missing process is restarted without waiting for an event, because the user's code may
        have background tasks.
        """
        main = self.main
        self._has_had_process |= main is not None or self.restarts > 0
        is_usable = main is not None and not main.is_tainted
        is_missing = self._has_had_process and not (is_usable or self._is_closing)
        if is_missing:
            self.start_process()
            self._report_long_wait()
            self._evict_obstacle()
        self._check_memory()
        for each in self._loops:
            each.check(self.main)
        return super()._tend() or is_missing or any(each.blocked_hooks for each in self._loops)

    def _report_long_wait(self) -> None:
        child = self._obstacle()
        if child is None or child is self._reported or child.is_doomed:
            return
        if child.before_successor and self._tainted.age_s(child) >= LONG_WAIT_S:
            self._reported = child
            self._observer.on_shutdown_wait(", ".join(child.before_successor))

    def _evict_obstacle(self) -> None:
        """Have the obstacle killed once hooks have waited too long.

        A job there could take hours.
        """
        child = self._obstacle()
        if child is None or child.was_dismissed or not self._waiting:
            return
        if self._tainted.age_s(child) >= HOOK_WAIT_S_MAX:
            self._evicted = child
            child.doom()

    def _check_memory(self) -> None:
        """Retire the process if it exceeds `max_memory`.

        This waits for its first call, which sets `is_shared`. A process that starts above the limit
        would otherwise restart forever.
        """
        limit = self._limits.max_memory
        child = self.main
        if limit and child and child.is_shared and child.is_ready and not child.is_ending:
            pid = child.keeper.pid
            if pid is not None and resident_bytes(pid) > limit:
                log.info("process %s is replaced, because it exceeds --max-memory", pid)
                child.retire()


def _is_victim(child: Child, call: SupervisedCall, outcome: Outcome | None) -> bool:
    """Return whether a tainted process has refused a hook, or may have made it fail.

    A job's outcome always stands, because it may promise to run once.
    """
    if call.is_stopped or call.job_id is not None:
        return False
    if isinstance(outcome, Failed):
        return not (outcome.final or call.was_excused or child.is_async(call))
    return outcome is None
