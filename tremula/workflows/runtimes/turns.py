"""Let the sync steps of this process take turns at the processor, by the rules of turn_queue.py.

A thread samples the running steps while there are several. A step that is alone needs none.
"""

import _thread
import os
import sys
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from functools import cache, partial
from math import inf
from typing import Any, Final

from tremula.clocks import while_awake
from tremula.limits.events import ASYNC_CONCURRENCY_WITH_ORM
from tremula.runtime import project
from tremula.runtime.processes.resources import core_count
from tremula.runtime.processes.thread_meter import Sample, ThreadMeter, meter_for_this_thread
from tremula.runtime.tasks.callables import running_future
from tremula.workflows.runtimes.turn_queue import ROUND_S, Activity, Round, StepLoad, TurnQueue

_QUIET_S: Final = 0.1  # between two rounds while all steps are blocked
_LINGER_ROUNDS: Final = 10  # without work, after which the thread exits
_IDLE_MAX: Final = 256  # queues that are kept, so that quick steps need not prove it in each burst
_CORES: Final = core_count()  # now, because reading files beside busy threads is slow


class Turn(StepLoad):
    """The claim of one attempt of a sync step to the processor, and the clock of its timeout."""

    def __init__(self) -> None:
        """Without `request`, it takes no part in the turns."""
        super().__init__()
        self.granted: Future[None] | None = None  # only if it has had to wait
        self.meter: ThreadMeter | None = None
        self.function_id: Hashable = None
        self._began_at: float | None = None

    def request(self, function: Callable[..., Any]) -> None:
        """Join the function's queue. The caller must call `end`, whatever happens. Hot path."""
        while isinstance(function, partial):
            function = function.func
        # Lambdas share their name, and decorated functions their code.
        name = getattr(function, "__qualname__", type(function).__qualname__)
        self.function_id = name, id(getattr(function, "__code__", None))
        _TURNS.add(self)

    def run[T](self, function: Callable[[], T]) -> T:
        """Call the step's function in this thread. Hot path."""
        self._began_at = while_awake()
        try:
            if self.function_id is not None:
                self.meter = meter_for_this_thread()
            return function()
        finally:
            self.end()

    def end(self) -> None:
        """Make way for the next step. It is safe to repeat this."""
        if self.function_id is not None:
            _TURNS.remove(self)
            self.function_id = None

    @property
    def is_queued(self) -> bool:
        return self.activity is Activity.QUEUED

    @property
    def counted_s(self) -> float:
        """The time since its function began, without what it has lost to other steps."""
        if self._began_at is None:
            return 0.0
        elapsed_s = while_awake() - self._began_at
        if self.meter is not None and _TURNS.has_sampler:  # which busy steps can delay for long
            elapsed_s = min(elapsed_s, self.sampled_s + _QUIET_S + 2 * ROUND_S)
        return elapsed_s - self.lost_s


class _Turns:
    """The queues of this process, which all of its threads and event loops share."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._queues: dict[Hashable, TurnQueue[Turn]] = {}
        self._idle: dict[Hashable, TurnQueue[Turn]] = {}  # the oldest first
        self.has_sampler = False
        self._has_queued = threading.Event()

    def add(self, turn: Turn) -> None:
        with self._lock:
            queue = self._queues.get(turn.function_id)
            if queue is None:
                queue = self._idle.pop(turn.function_id, None) or TurnQueue()
                self._queues[turn.function_id] = queue
            queue.queued[turn] = None
            self._admit(queue)
            if turn.is_queued:
                turn.granted = running_future()
                self._has_queued.set()
            if not self.has_sampler and self._has_several():
                alone = next(each for each in self._running() if each is not turn)
                # Unlike `threading`, this does not wait for the thread, and so keeps the GIL.
                _thread.start_new_thread(self._run_sampler, (alone,))
                self.has_sampler = True

    def remove(self, turn: Turn) -> None:
        with self._lock:
            if queue := self._queues.get(turn.function_id):
                queue.remove(turn)
                self._admit(queue)
                if not queue.running:
                    self._idle[turn.function_id] = self._queues.pop(turn.function_id)
                    if len(self._idle) > _IDLE_MAX:
                        del self._idle[next(iter(self._idle))]

    def _has_several(self) -> bool:
        queues = self._queues.values()
        return len(queues) > 1 or any(len(each.running) > 1 for each in queues)

    def _run_sampler(self, alone: Turn) -> None:
        try:
            self._sample_while_needed(alone)
        except BaseException:
            self.has_sampler = False  # or timeouts would wait for its samples
            raise

    def _sample_while_needed(self, alone: Turn) -> None:
        """`alone` was the only running step until now."""
        never = threading.Event()  # tests replace `time.sleep`
        if alone.meter is not None:
            alone.sampled_s += alone.meter.sample().elapsed_s  # it has lost none of that
        sampled_at = while_awake()
        idle_rounds = 0
        while True:
            never.wait(max(ROUND_S, 2 * sys.getswitchinterval()))
            now = while_awake()
            process = Round(self._take_samples(now), max(now - sampled_at, ROUND_S))
            sampled_at = now
            with self._lock:
                is_active = self._apply(process)
                idle_rounds = 0 if self._has_several() else idle_rounds + 1
                if idle_rounds >= _LINGER_ROUNDS:
                    self.has_sampler = False
                    return
                self._has_queued.clear()
            if not is_active and not idle_rounds:
                self._has_queued.wait(_QUIET_S)

    def _running(self) -> list[Turn]:
        return [turn for queue in self._queues.values() for turn in queue.running]

    def _take_samples(self, now: float) -> dict[StepLoad, Sample]:
        """This may lose the GIL, so it does not hold the lock for which event loops wait."""
        with self._lock:
            running = self._running()
        return {
            turn: turn.meter.sample()
            for turn in running
            if turn.meter is not None and turn.meter.sampled_at <= now - ROUND_S
        }

    def _apply(self, process: Round) -> bool:
        """Start the steps that a round allows. Return False if all are blocked, and none queued."""
        running = self._running()
        is_active = False
        for turn in running:
            sample = process.samples.get(turn)
            is_active |= sample is None or not sample.is_blocked
            if sample is not None:
                self._queues[turn.function_id].update(turn, process)
        demand = sum(each.demand for each in running if each.activity is Activity.COMPUTING)
        for queue in self._queues.values():
            queue.resize(demand, _CORES)
            self._admit(queue)
            is_active |= bool(queue.queued)
        return is_active

    def _admit(self, queue: TurnQueue[Turn]) -> None:
        if not queue.queued:
            return
        running_max = _running_max()
        if running_max < inf:
            running_max -= sum(
                len(each.running) for each in self._queues.values() if each is not queue
            )
        # One step of each function may always run, so that a backlog starves no other function.
        for turn in queue.admit(while_awake(), max(running_max, 1)):
            if turn.granted is not None:
                turn.granted.set_result(None)


@cache
def _running_max() -> float:
    """Each step of a run that fans out has a thread, and so may hold a database connection."""
    return ASYNC_CONCURRENCY_WITH_ORM if project.has_orm_limit(project.current_variables()) else inf


_TURNS: Final = _Turns()
if hasattr(os, "register_at_fork"):  # a child has none of the threads
    os.register_at_fork(after_in_child=_TURNS.reset)
