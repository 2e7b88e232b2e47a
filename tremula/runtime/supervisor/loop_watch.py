"""Find out from outside a process whether one of its event loops is blocked."""

import trio

from tremula.runtime.project import Loop
from tremula.runtime.supervisor.call import BLOCKED_LOOP_S
from tremula.runtime.supervisor.child import Child


class LoopWatch:
    """A loop is blocked if attempts need it, and none has made a step for `BLOCKED_LOOP_S`."""

    def __init__(self, loop: Loop) -> None:
        self.blocked_hooks: set[str] = set()  # those that have waited since that step
        self._loop = loop
        self._step: int | None = None
        self._seen_at = 0.0

    def is_in_use(self, child: Child) -> bool:
        return child.loop_step(self._loop) is not None

    def check(self, child: Child | None) -> None:
        now = trio.current_time()
        step = child.loop_step(self._loop) if child else None
        if child is None or step is None or step != self._step:
            self._step = step
            self._seen_at = now
            self.blocked_hooks.clear()
        elif now >= self._seen_at + BLOCKED_LOOP_S:
            self.blocked_hooks |= child.hooks_on(self._loop)
