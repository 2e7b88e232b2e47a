"""The calls that the tasks of an async workflow are awaiting, by what each of them needs next.

This is the bookkeeping of `TaskScheduler`. A task blocks its call (a step or a wait) in a stage,
and the scheduler resumes it by moving it to another. Calls with an outcome are also in a heap, so
that each replay hands them to the function in the same order.
"""

import heapq
import itertools
from collections import defaultdict
from collections.abc import KeysView
from enum import IntEnum, auto
from math import inf

from tremula.limits.workflows import CALLS_RESERVED_FOR_CLEANUP, CALLS_WAITING_MAX
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import CANCELLED, ReplayEntry
from tremula.workflows.runtimes.base import LoopEvent, LoopRuntime


class CallStage(IntEnum):
    """The stage of a call. Its task is blocked unless it is BUSY or RETURNING."""

    NEW = auto()  # wants to start work
    BUSY = auto()  # runs a step, or sends a request
    WAITING = auto()  # for the cluster
    WITHDRAWING = auto()  # holds back its cancellation while a cancelled call to a hook may commit
    INTERRUPTED = auto()  # was cancelled in an earlier attempt, and waits for that to happen again
    ENDED = auto()  # has an outcome, and waits for its turn
    RETURNING = auto()  # has got its turn


class OpenCalls:
    """Blocks and resumes calls."""

    def __init__(self, runtime: LoopRuntime) -> None:
        self._runtime = runtime
        self._stages: dict[JournaledCall, CallStage] = {}
        self._by_stage: dict[CallStage, dict[JournaledCall, None]] = defaultdict(dict)
        self._events: dict[JournaledCall, LoopEvent] = {}
        self._ended: list[tuple[tuple[float, ...], JournaledCall]] = []  # a heap
        self._arrivals = itertools.count()

    def __getitem__(self, stage: CallStage) -> KeysView[JournaledCall]:
        return self._by_stage[stage].keys()

    @property
    def all(self) -> KeysView[JournaledCall]:
        return self._stages.keys()

    def move(self, call: JournaledCall, stage: CallStage) -> None:
        """Put a call into a stage, and resume it if it is blocked."""
        self.remove(call)
        self._stages[call] = stage
        self._by_stage[stage][call] = None

    def remove(self, call: JournaledCall) -> None:
        if call in self._stages:
            del self._by_stage[self._stages.pop(call)][call]
        if call in self._events:
            self._events.pop(call).set()

    def block(self, call: JournaledCall, stage: CallStage) -> LoopEvent:
        """Put a call into a stage, and return the event that resumes it."""
        self.move(call, stage)
        if stage is CallStage.ENDED:
            assert call.entry is not None, "it has ended"
            heapq.heappush(self._ended, ((*order_of(call.entry), next(self._arrivals)), call))
        self._events[call] = self._runtime.new_event()
        return self._events[call]

    def first_ended(self) -> JournaledCall | None:
        """Return the call whose outcome is due first."""
        while self._ended:
            _, call = self._ended[0]
            if self._stages.get(call) is CallStage.ENDED:
                return call
            heapq.heappop(self._ended)
        return None

    def hold_until(self) -> float | None:
        """Return until when the run stays in memory for the outcomes of hooks, if it still does."""
        until = max((call.hold_until for call in self[CallStage.WAITING]), default=-inf)
        return until if until > self._runtime.now() else None

    def within_wait_limit(self, new: list[JournaledCall]) -> list[JournaledCall]:
        """Leave out the calls to hooks that must wait for others to end, or the run would fail."""
        started = [*self[CallStage.WAITING], *self[CallStage.BUSY]] if new else []
        free = CALLS_WAITING_MAX - sum(call.kind == "call" for call in started)
        allowed = []
        for call in new:
            if call.kind != "call":
                allowed.append(call)
            elif free > (0 if call.is_cleanup else CALLS_RESERVED_FOR_CLEANUP):
                allowed.append(call)
                free -= 1
        return allowed

    def stop_cancellable_steps(self) -> None:
        for call in self[CallStage.BUSY]:
            if call.is_cancellable and call.running is not None:
                call.running.stop()


def is_new_cancellation(entry: ReplayEntry | None) -> bool:
    """Check whether an outcome is a cancellation that the function has never received."""
    return entry is not None and entry.state == CANCELLED and entry.position is None


def order_of(entry: ReplayEntry) -> tuple[float, ...]:
    """Sort outcomes as they were received before, then by age, with new cancellations last."""
    return (entry.position or inf, is_new_cancellation(entry), entry.ended_ms or inf, entry.number)
