"""Let the jobs of a quick sync function wait in the socket of a process that runs them alone.

A process and a round trip for each would cost more than the jobs do. None waits long behind one
that hangs: the runner refuses to begin it after QUEUE_S, so the supervisor can then take it back.

This subclass of `Child` is the supervisor's side of such a process (the runner). The runner writes
the id of each job that it begins to shared memory, the board. Ids only grow, so a job with a higher
id has not begun.
"""

from math import inf
from typing import Any, Final

import trio

from tremula.runtime.runner.protocol import RouteKey
from tremula.runtime.supervisor.call import Fate, SupervisedCall
from tremula.runtime.supervisor.child import Child

QUEUE_S: Final = 0.05
_MARGIN_S: Final = 0.01  # until the runner's last write to the board is certainly visible


class QueueingChild(Child):
    _route: RouteKey | None = None  # of the last call that has ended
    _progressed_at = -inf

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._queued: dict[int, float] = {}  # when each call must have begun
        self._deferred_stops: dict[SupervisedCall, float] = {}  # when each is killed

    def can_queue(self, call: SupervisedCall) -> bool:
        """Return whether this process is running the same function, and quickly. Hot path."""
        if self.is_shared or self._deferred_stops or not (self.calls and self.takes_calls):
            return False
        is_same = call.request.route == self._route == next(iter(self.calls.values())).request.route
        is_moving = trio.current_time() < self._progressed_at + QUEUE_S
        return is_same and is_moving and bool(self._board.was_quick)

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        """Stop a call, but not before the queued jobs have begun or were taken back.

        A stop ends the process, so no other job may be about to begin there.
        """
        if self._queued:
            self._deferred_stops.setdefault(call, trio.current_time() + kill_after_s)
        else:
            super().stop(call, kill_after_s)

    def check(self, now: float) -> None:
        self._take_back(now - _MARGIN_S)
        while self._deferred_stops and not self._queued:
            call, kill_at = self._deferred_stops.popitem()
            if call.id in self.calls:
                self.stop(call, kill_at - now)
        super().check(now)

    def end_calls(self) -> None:
        self._take_back(inf)
        super().end_calls()

    def _start_by(self, call: SupervisedCall) -> float:
        """Return the latest time at which a call may begin, and note it if the call has to
        queue."""
        if self.is_shared or len(self.calls) == 1:
            self._progressed_at = trio.current_time()
            return inf
        call.deadline += QUEUE_S
        start_by = self._queued[call.id] = trio.current_time() + QUEUE_S
        return start_by

    def _on_done(self, call_id: int, wire: Any, *details: Any) -> None:
        call = self.calls.get(call_id)
        if call is None:
            return  # it was taken back
        self._progressed_at = trio.current_time()
        self._route = call.request.route
        self._queued.pop(call_id, None)
        # The runner has refused to begin it.
        if wire is None and not call.is_stopped:
            self._return(call)
        else:
            super()._on_done(call_id, wire, *details)

    def _take_back(self, due: float) -> None:
        """Return the calls to the pool that had to begin by `due`, and have not."""
        for call_id in [each for each, start_by in self._queued.items() if start_by <= due]:
            del self._queued[call_id]
            if call_id > self._board.begun:
                self._return(self.calls[call_id])

    def _return(self, call: SupervisedCall) -> None:
        """Give a call that has not begun back to the pool, or end it if it was stopped."""
        is_stopped = self._deferred_stops.pop(call, None) is not None
        self._end(call, None, Fate.RETURNED if is_stopped else Fate.TAKEN_BACK)
