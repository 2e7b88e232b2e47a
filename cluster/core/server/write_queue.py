"""Admit the writes of clients fairly, and refuse those that would wait too long (ADR 0088).

The *window* limits the bytes of writes in flight (write_window.py). A write is proposed at once
while that has space. Otherwise it waits in a *flow*. Each connection has one flow for its urgent
writes, such as the renewals of leases, and one for the others. Principals get equal shares of the
bytes, which their flows divide. A write that is refused or abandoned here never started.

This module does not know what an operation means.

`submit` is the entry point. While there are flows, one task (`_run`) starts their writes in fair
order as results free the window, and refuses those that are overdue. A small *reserve* beside the
window lets small writes pass if they are urgent, or if their client has few requests pending.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import exp
from typing import Final, NamedTuple

import trio

from cluster.core.machine.operations import pack
from cluster.core.machine.weights import weigh
from cluster.core.server.caller import Caller
from cluster.core.server.write_window import WriteWindow
from tremula.errors import WRITE_QUEUE, Overloaded, TremulaError
from tremula.runtime.tasks.callback_result import Done

OPERATION_BYTES: Final = 100  # added to each size, for the work that any operation costs
WAIT_S: Final = 0.5
"""A flow takes no more writes than it can start in this time, at its recent rate."""
WAIT_S_MAX: Final = 2.0
"""A write is refused after this long, or after half of its timeout."""
BURST_S: Final = 0.25  # a flow's rate is unknown for this long
RATE_PERIOD_S: Final = 1.0
EXPIRE_EVERY_S: Final = 0.05
RESERVE_BYTES: Final = 32 << 10
"""In flight beside a full window, for small writes that are urgent or from a modest client."""
RESERVE_WRITE_BYTES_MAX: Final = 4 << 10
MODEST_REQUESTS_MAX: Final = 8  # pending on its connection
# The first bytes of an operation without a session. Two equal ones are not retries of each other.
_NO_SESSION: Final = pack(0, 0, "", [], None)[:2]

Submit = Callable[[bytes, Done], None]
_Attempt = tuple[Caller, bytes]  # equal for a write and its retries on one connection


class _Write(NamedTuple):
    request_id: int
    operation: bytes
    done: Done
    size: int
    refuse_at: float


@dataclass(slots=True, eq=False)
class _InFlight:
    """A write in the window, and the callback for its result."""

    queue: WriteQueue
    attempt: _Attempt
    size: int
    done: Done
    started_at: float | None  # if its latency is measured
    used_bytes: int  # of the window, when it started

    def __call__(self, result: object) -> None:
        self.queue.finish(self, result)


def outside_window(done: Done) -> AbstractContextManager[None]:
    """Give the space of the write with this callback to others during the block.

    This is for a wait that costs the cluster nothing. The caller must bound the waiting writes,
    because they return even if the window is full.
    """
    return done.queue.set_aside(done) if isinstance(done, _InFlight) else nullcontext()


class _Flow:
    """The waiting writes of one connection and urgency, in order. It exists while there are any."""

    def __init__(self, caller: Caller, is_urgent: bool, now: float) -> None:
        self.caller = caller
        self.key = caller, is_urgent
        self.share = caller.principal, is_urgent
        self.writes: deque[_Write] = deque()
        self.waiting_bytes = 0
        self._began_at = self._started_at = now
        self._started_bytes = 0.0  # decays exponentially

    def pop(self) -> _Write:
        write = self.writes.popleft()
        self.waiting_bytes -= write.size
        return write

    def record_start(self, now: float, size: int) -> None:
        self._started_bytes = self._started_bytes * _decay(now - self._started_at) + size
        self._started_at = now

    def is_full(self, now: float) -> bool:
        """Return whether the waiting writes would take over WAIT_S at the flow's recent rate."""
        age_s = now - self._began_at
        if age_s < BURST_S:
            return False
        started_bytes = self._started_bytes * _decay(now - self._started_at)
        rate = started_bytes / (RATE_PERIOD_S * (1 - _decay(age_s)))
        return self.waiting_bytes > rate * WAIT_S


def _decay(seconds: float) -> float:
    return exp(-seconds / RATE_PERIOD_S)


class WriteQueue:
    """Submits operations: as many as fit the window, or a single larger one.

    `resume` submits one that has waited, and `flush` sends responses.
    """

    def __init__(
        self,
        window: WriteWindow,
        resume: Callable[[Caller, bytes, Done], None],
        start_task: Callable[..., None],
        flush: Callable[[], None],
    ) -> None:
        self.flows: dict[tuple[Caller, bool], _Flow] = {}
        self._window = window
        self._resume = resume
        self._start_task = start_task
        self._flush = flush
        self._inflight_bytes = 0
        self._retries: dict[_Attempt, list[Done]] = {}  # that wait for each write in flight
        self._reserved_bytes = 0
        self._is_measuring = False  # the latency of one write at a time
        # Weighted fair queueing: a heap of flows by the virtual time at which their first write is
        # due. Virtual time is the number of bytes that each share has been served.
        self._turns: list[tuple[float, int, _Flow]] = []
        self._turn_numbers = count()
        self._virtual_time = 0.0
        self._shares: Counter[tuple[str, bool]] = Counter()  # the number of flows in each
        self._has_space: trio.Event | None = None  # exists while the task runs

    def is_full(self, caller: Caller, is_urgent: bool, now: float) -> bool:
        """Return whether another write of this client would wait too long."""
        flow = self.flows.get((caller, is_urgent))
        return flow is not None and flow.is_full(now)

    def submit(
        self,
        caller: Caller,
        request_id: int,
        operation: bytes,
        done: Done,
        submit: Submit,
        is_urgent: bool,
    ) -> bool:
        """Submit an operation and return True, or let it wait. Hot path.

        A retry, which has the same session, number and content, waits for its original's result.
        `done` gets None if the request has timed out or its client has left before its turn.
        """
        attempt = caller, operation
        if attempt in self._retries and not operation.startswith(_NO_SESSION):
            self._retries[attempt].append(done)
            return False
        size = weigh(operation) + OPERATION_BYTES
        if not self.flows and self._fits(size):
            self._start(submit, attempt, done, size)
            return True
        if self._may_use_reserve(caller, size, is_urgent):
            submit(operation, partial(self._finish_reserved, size, done))
            self._reserved_bytes += size
            return True
        now = trio.current_time()
        deadline, _ = caller.pending.get(request_id, (now, 0))
        refuse_at = now + min((deadline - now) / 2, WAIT_S_MAX)
        self._enqueue(caller, is_urgent, _Write(request_id, operation, done, size, refuse_at), now)
        return False

    # --- writes in flight ---

    def _fits(self, size: int) -> bool:
        return self._inflight_bytes + size <= self._window.size or not self._inflight_bytes

    def _may_use_reserve(self, caller: Caller, size: int, is_urgent: bool) -> bool:
        return (
            size <= min(RESERVE_WRITE_BYTES_MAX, RESERVE_BYTES - self._reserved_bytes)
            and (is_urgent or len(caller.pending) <= MODEST_REQUESTS_MAX)
            and (caller, is_urgent) not in self.flows
        )

    def _start(self, submit: Submit, attempt: _Attempt, done: Done, size: int) -> None:
        _, operation = attempt
        started_at = None if self._is_measuring else trio.current_time()
        used_bytes = self._window.size if self.flows else self._inflight_bytes
        write = _InFlight(self, attempt, size, done, started_at, used_bytes)
        self._is_measuring = True
        self._inflight_bytes += size
        self._retries.setdefault(attempt, [])
        try:
            submit(operation, write)
        except Exception:  # the caller responds
            self._is_measuring = False
            self._release(size)
            self._retries.pop(attempt, None)
            raise

    def finish(self, write: _InFlight, result: object) -> None:
        if write.started_at is not None:
            self._is_measuring = False
            if not isinstance(result, TremulaError):
                now = trio.current_time()
                latency_s = now - write.started_at
                self._window.record(now, latency_s, write.used_bytes, bool(self.flows))
        self._release(write.size)
        retries = self._retries.pop(write.attempt, ())
        write.done(result)
        for retry in retries:
            retry(result)

    @contextmanager
    def set_aside(self, write: _InFlight) -> Iterator[None]:
        """See `outside_window`. If the write is being measured, its clock stops."""
        began = trio.current_time()
        self._release(write.size)
        try:
            yield
        finally:
            self._inflight_bytes += write.size
            if write.started_at is not None:
                write.started_at += trio.current_time() - began

    def _release(self, size: int) -> None:
        self._inflight_bytes -= size
        if self._has_space is not None:
            self._has_space.set()

    def _finish_reserved(self, size: int, done: Done, result: object) -> None:
        self._reserved_bytes -= size
        done(result)

    # --- waiting writes ---

    def _enqueue(self, caller: Caller, is_urgent: bool, write: _Write, now: float) -> None:
        flow = self.flows.get((caller, is_urgent))
        if flow is None:
            flow = self.flows[caller, is_urgent] = _Flow(caller, is_urgent, now)
            self._shares[flow.share] += 1
            self._schedule(flow, write.size)
        flow.writes.append(write)
        flow.waiting_bytes += write.size
        if self._has_space is None:
            self._has_space = trio.Event()
            self._start_task(self._run)

    def _schedule(self, flow: _Flow, size: int) -> None:
        due = self._virtual_time + size * self._shares[flow.share]
        heapq.heappush(self._turns, (due, next(self._turn_numbers), flow))

    def _remove(self, flow: _Flow) -> None:
        del self.flows[flow.key]
        self._shares[flow.share] -= 1
        if not self._shares[flow.share]:
            del self._shares[flow.share]

    async def _run(self) -> None:
        """Serve the flows until none is left. A result must not start writes itself: it arrives
        while its entry is being applied."""
        expire_at = 0.0
        while self.flows:
            self._has_space = trio.Event()
            now = trio.current_time()
            if now >= expire_at:
                expire_at = now + EXPIRE_EVERY_S
                self._expire_all(now)
            self._start_due(now)
            self._flush()
            with trio.move_on_at(expire_at):
                await self._has_space.wait()
        self._has_space = None

    def _start_due(self, now: float) -> None:
        while self._turns:
            _, _, flow = self._turns[0]
            _expire(flow, now)
            if flow.writes and not self._fits(flow.writes[0].size):
                return
            heapq.heappop(self._turns)
            if flow.writes:
                write = flow.pop()
                flow.record_start(now, write.size)
                self._virtual_time += write.size / len(self._shares)
                submit = partial(self._resume, flow.caller)
                self._start(submit, (flow.caller, write.operation), write.done, write.size)
            if flow.writes:
                self._schedule(flow, flow.writes[0].size)
            else:
                self._remove(flow)

    def _expire_all(self, now: float) -> None:
        for flow in list(self.flows.values()):
            _expire(flow, now)
            if not flow.writes:
                self._remove(flow)
        self._turns = sorted(turn for turn in self._turns if turn[2].writes)


def _expire(flow: _Flow, now: float) -> None:
    """Remove the first writes of a flow while they are overdue or no longer wanted."""
    while flow.writes:
        if not flow.caller.is_pending(flow.writes[0].request_id):
            flow.pop().done(None)
        elif now >= flow.writes[0].refuse_at:
            flow.pop().done(Overloaded(WRITE_QUEUE))
        else:
            return
