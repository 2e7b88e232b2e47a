"""One attempt inside a runner: call its function, interrupt it, and report for it.

A runner is a process for user code. Its supervisor can end an attempt in two ways. *Cancel* sets
`job.cancelled`, and may cancel an async function. *Stop* also raises `Stopped` in a sync function,
which *taints* the process: its state may be broken, so it begins no more attempts.

Both requests come as messages, and also through the `Board` in shared memory, because a runner that
is busy with a sync function may not read its socket. The properties here check both.
"""

import time
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from functools import partial, partialmethod
from math import inf
from types import coroutine
from typing import Any, Final

from tremula.events.ancestry import ClusterId
from tremula.jobs.definition import Policy
from tremula.limits.events import JOB_LOG_BYTES_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.calls.attempt import Function, call_sync
from tremula.runtime.calls.context import attach, context_class
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.hazard_reporter import HazardThrottle
from tremula.runtime.calls.logs import format_line
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.calls.tracebacks import error_line, error_text
from tremula.runtime.project import Loop
from tremula.runtime.runner import protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.loops import ASYNCIO, TRIO
from tremula.runtime.runner.protocol import AttemptRequest, Board
from tremula.runtime.runner.series import SeriesQueue
from tremula.runtime.runner.signals import STOP_SIGNAL
from tremula.runtime.runner.site import Site
from tremula.runtime.tasks.interruption import Interruption
from tremula.values.encoding import keep_tail, shorten
from tremula.values.hazards import Hazard, log_once
from tremula.values.traceparent import normalized

_HAZARDS: Final = HazardThrottle(1.0)  # a message for each attempt would slow a series down


class Running:
    """The state of one attempt. Its context also uses it to report progress and log lines.

    It implements `WorkerChannel`, `SupervisedChannel` and `Log`.
    """

    is_on_loop = False
    was_interrupted = False  # its sync function, or one of its sync steps
    began: float | None = None  # when its function was called
    _deadline = Deadline(inf, time.monotonic)  # until then
    _was_cancelled = False
    _was_stopped = False
    _is_overdue = False
    _must_cancel_task = False
    _cancel_task: Callable[[], None] | None = None
    _interruption: Interruption | None = None

    def __init__(
        self,
        call_id: int,
        request: AttemptRequest,
        site: Site,
        channel: Channel,
        board: Board,
        series: SeriesQueue | None,
    ) -> None:
        """Build the context, for the request or the current attempt of its series. Hot path."""
        self.id = call_id
        self.request = request
        self.route = request.route  # for a group, the runner replaces it with that of a function
        self.series = series
        self._channel = channel
        self._board = board
        current = series or request
        deliveries = tuple(map(Delivery.from_wire, current.deliveries))
        newest = deliveries[-1]
        cluster_id, ancestors = request.cluster
        if request.move:
            site.follow(request.move)
        self.relay = partial(channel.send, protocol.SPAN) if request.relays_spans else None
        self.span = site.start_span(request, newest.event, self.relay)
        traceparent = request.traceparent if self.span is None else self.span.traceparent
        self.context = context_class(newest, None if request.settings else request.queue)(
            deliveries=deliveries,
            handler=request.handler,
            attempt=request.attempt,
            fencing_token=current.token,
            cluster_id=ClusterId.of(cluster_id, ancestors) if ancestors else cluster_id,
            log=site.log(request, newest.event, self) or self,
            coalesced=request.coalesced,
            traceparent=traceparent or normalized(newest.event.traceparent),
            clients=site.clients(request.queue),
            job=self,
            on_hazard=self._report_hazard,
            is_batch=request.is_batch,
            earlier=series.state.current if series else request.earlier,
        )

    # --- calling ---

    def call_in_thread(self, function: Function) -> Outcome | Awaitable[Outcome]:
        """Call a sync function in this thread, so that `stop` can interrupt it. Hot path."""
        self._note_begin()
        self._interruption = Interruption(Stopped, STOP_SIGNAL)
        self.obey_signal()  # it may have come too early
        try:
            return self._interruption.run(
                partial(call_sync, function, self.context, self.is_overdue)
            )
        except BaseException as error:
            return failure_of(error, error_text if self.request.queue else error_line)

    @coroutine
    def await_on(
        self, loop: Loop, attempt: Awaitable[Outcome], variables: Context
    ) -> Generator[Any, Any, Outcome]:
        """Await an attempt, and keep its id on the board whenever its code is executing.

        If the event loop is blocked, the supervisor can then tell which attempt is at fault. This
        drives the coroutine by hand, as `await` would, to get control around each step.
        """
        steps = self._cancellable(loop, attempt).__await__()
        step: Callable[[Any], Any] = steps.send
        value: Any = None
        activity = self._board.activity_of(loop)
        while True:
            activity.steps += 1
            activity.is_occupied = True
            self._board.on_loop = self.id
            try:
                trap = variables.run(step, value)
            except StopIteration as end:
                outcome: Outcome = end.value
                return outcome
            finally:
                self._board.on_loop = 0
                activity.is_occupied = False
            try:
                step, value = steps.send, (yield trap)
            except BaseException as error:
                step, value = steps.throw, error

    def _cancellable(self, loop: Loop, attempt: Awaitable[Outcome]) -> Awaitable[Outcome]:
        """Put the attempt under its timeout, and store how another thread can cancel it."""
        self._note_begin()
        self.is_on_loop = True
        if loop == "trio":
            scope = self._deadline.trio_scope()
            attach(self.context, scope=scope)
            self._cancel_task = partial(TRIO.call_soon, scope.cancel)
            limited = self._deadline.under_trio(attempt, self.context)
        else:
            import asyncio  # slow to import, and already loaded wherever this line runs

            task = asyncio.current_task()
            assert task is not None, "this is a step of it"
            self._cancel_task = partial(ASYNCIO.call_soon, task.cancel)
            limited = self._deadline.under_asyncio(attempt)
        if self._must_cancel_task:
            self._cancel_task()
        return limited

    def _note_begin(self) -> None:
        if self.began is None:  # otherwise a sync function has returned an awaitable
            self.began = time.monotonic()
            self._deadline = Deadline(self.request.timeout_ms or inf, time.monotonic)
            if self.series is not None:
                self.series.began = self.began
            if self.request.runs_once:
                self.report_once()

    # --- stopping ---

    def cancel(self, cancels_task: bool) -> None:
        self._was_cancelled = True
        if cancels_task:
            self._must_cancel_task = True
            if self._cancel_task is not None:
                self._cancel_task()

    def stop(self, is_overdue: bool) -> None:
        self._is_overdue = is_overdue
        self._was_stopped = True
        self.cancel(cancels_task=True)
        self.obey_signal()

    def obey_signal(self, *, is_certain: bool = False) -> None:
        """Interrupt a sync function if it was stopped, or if the signal `is_certain` to mean it."""
        if self._interruption is not None and (self.was_stopped or is_certain):
            self._interruption.request(self.note_interruption)

    def note_interruption(self) -> None:
        """Mark the process as tainted. A signal handler may call this, so it takes no lock."""
        self.was_interrupted = True
        self._board.is_tainted = True

    @property
    def is_process_tainted(self) -> bool:
        return bool(self._board.is_tainted)

    @property
    def was_stopped(self) -> bool:
        """Whether the supervisor has stopped it. This is true before the stop's signal arrives."""
        return self._was_stopped or self._board.stopped == self.id

    def is_overdue(self) -> bool:
        return self._is_overdue or self._board.overdue == self.id or self._deadline.is_overdue()

    def unless_overdue(self, outcome: Outcome) -> Outcome:
        """Return an outcome, or a failure if it has come after the timeout."""
        return self._deadline.failure() if self.is_overdue() else outcome

    @property
    def is_cancelled(self) -> bool:
        return self._was_cancelled or self._board.cancelled == self.id

    # --- reporting ---

    def report(self, text: str, percent: int | None) -> None:
        self._send(protocol.REPORT, keep_tail(text, JOB_LOG_BYTES_MAX), percent)

    def set_policy(self, policy: Policy) -> None:
        self._channel.send(protocol.SET_POLICY, self.id, policy)

    def report_once(self) -> None:
        """Tell the supervisor that a job or a step with only one attempt begins."""
        self._send(protocol.ONCE)

    def report_stuck(self, is_running: Callable[[], bool]) -> None:
        """Tell the supervisor that only a thread which cannot be stopped is left of the attempt."""
        self._send(protocol.STUCK)

    def _report_hazard(self, hazard: Hazard) -> None:
        if self._channel.is_in_fork:
            log_once(hazard)
        elif _HAZARDS.admit(hazard):
            self._send(protocol.HAZARD, [shorten(each, protocol.READ_BYTES) for each in hazard])

    def _send(self, kind: int, *fields: object) -> None:
        if self.series is not None:
            self.series.flush()  # the supervisor adds output to its current attempt
        self._channel.send(kind, self.id, *fields)

    def _log(self, level: str, message: str, /, **fields: object) -> None:
        fields["handler"] = self.request.handler
        plain = {name: keep_tail(str(value), protocol.READ_BYTES) for name, value in fields.items()}
        text = keep_tail(str(message), protocol.READ_BYTES)
        if self._channel.is_in_fork:
            print(format_line(text, plain), end="")
        self._send(protocol.LOG, level, text, plain)

    debug = partialmethod(_log, "debug")
    info = partialmethod(_log, "info")
    warning = partialmethod(_log, "warning")
    error = partialmethod(_log, "error")
