"""The process that runs hooks and jobs.

It takes requests from its supervisor (a worker or a node) over `Channel`; see `protocol`. `Board`
is memory that the two share, and `Site` has what differs between workers and nodes. A request
passes through these methods:

    _begin       creates its `Running`, and finds the function by its route
    _dispatch    chooses the thread
    _call        calls a sync function, or hands an async one to `_await` on its loop
    _end         continues a series, or lets `_report` send the outcome

A *series* is several attempts of one hook in one request. After a success, `_end` returns the next
of them, the *follower*. In a `HookGroup`, that may need another function. Once sync code was
interrupted here, the process is *tainted*, and begins no more attempts.

A sync attempt that is alone runs in the main thread, where a signal interrupts even a blocking
call, and where it may fork and set signal handlers. Others run in `Threads`, and async ones in the
threads of `loops`.
"""

import faulthandler
import os
import resource
import sys
import threading
import time
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.calls.attempt import Function, call_async
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded, outcome_to_wire
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.program import Handler
from tremula.runtime.processes.frames import pack
from tremula.runtime.project import Loop
from tremula.runtime.runner import loops, protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.cleanup import Cleanup
from tremula.runtime.runner.functions import Functions
from tremula.runtime.runner.key_requests import KeyRequests
from tremula.runtime.runner.leftovers import has_leftovers, track_asyncio_tasks
from tremula.runtime.runner.order_watch import OrderWatch
from tremula.runtime.runner.protocol import AttemptRequest, Board
from tremula.runtime.runner.running import Running
from tremula.runtime.runner.series import SeriesQueue, SeriesWatch
from tremula.runtime.runner.signals import STOP_SIGNAL, SUPERVISORS_SIGNALS
from tremula.runtime.runner.site import Site
from tremula.runtime.runner.threads import Threads
from tremula.runtime.tasks.signal_handlers import replace_handler, restore_handler

_MAXRSS_BYTES: Final = 1 if sys.platform == "darwin" else 1024
_SPAN_OUTCOMES: Final[dict[type, str]] = {
    Succeeded: "succeeded",
    Failed: "failed",
    Postponed: "postponed",
}


class _Runner:
    def __init__(
        self,
        site: Site,
        handlers: Sequence[Handler],
        channel: Channel,
        board: Board,
    ) -> None:
        self._site = site
        self._functions = Functions(site, handlers, channel)
        self._cleanup = Cleanup()
        self._channel = channel
        self._key_requests = KeyRequests(channel)
        self._board = board
        self._threads = Threads()
        self._watch = SeriesWatch()
        hooks = {each.hook for each in handlers if each.declaration and not each.isolation}
        self._order = OrderWatch() if len(hooks) > 1 else None
        self._running: dict[int, Running] = {}
        self._unstarted: dict[Running, Loop] = {}  # the thread that pops one runs or recalls it
        self._variables = Context()  # as the start-up callbacks have left them
        self._exit: Sequence[Any] = ()  # the fields of EXIT

    def run(self) -> None:
        self._functions.start_up()
        self._variables = copy_context()
        self._cleanup.after_startup()
        self._functions.report_ready()
        # Start no reader thread until attempts run concurrently, because a job that runs alone may
        # need to be the only thread.
        while not (self._exit or self._threads.is_used):
            self._receive()
        if not self._exit:
            threading.Thread(
                target=self._keep_receiving, name="tremula-reader", daemon=True
            ).start()
            self._threads.serve_as_main()
        self._functions.shut_down()
        self._site.close()
        self._cleanup.before_exit(*self._exit)

    def on_signal(self, number: int, _frame: object) -> None:
        """Interrupt the stopped attempts, whichever signal has arrived.

        The keeper's SIGTERM may end a blocking call while another thread still holds STOP_SIGNAL.
        """
        is_certain = number == STOP_SIGNAL and not self._threads.is_used  # it is alone
        for running in list(self._running.values()):
            running.obey_signal(is_certain=is_certain)

    def _keep_receiving(self) -> None:
        try:
            while not self._exit:
                self._receive()
        except BaseException:
            log.exception("a process cannot take more attempts")
            os._exit(1)
        self._threads.release_main()

    def _receive(self) -> None:
        """Wait for messages and handle them. A closed socket counts as EXIT."""
        messages = self._channel.receive() or [(protocol.EXIT, 0)]
        for message in messages:
            if message[0] == protocol.EXIT:
                self._exit = message[1:]
                self._key_requests.close()
                return
        for kind, *fields in messages:
            if kind == protocol.RUN:
                self._accept(*fields)
            elif kind == protocol.VALUES:
                self._key_requests.on_values(*fields)
            elif kind == protocol.START_RUNS:
                handlers = self._functions.handlers
                loops.wait("trio", self._site.start_runs(handlers, self._channel.descriptor))
            elif kind == protocol.STOP:
                self._board.stops_read += 1
                self._stop(*fields)
            elif kind == protocol.RECALL:
                self._recall(*fields)
            elif kind == protocol.CANCEL and (running := self._running.get(fields[0])):
                running.cancel(fields[1])

    def _stop(self, call_id: int, is_overdue: bool) -> None:
        running = self._running.get(call_id)
        if running is not None and running.series is not None:
            running.series.cut()
            running = self._running.get(call_id)  # it may have advanced until now
        if running is not None:
            running.stop(is_overdue)

    def _recall(self, hook: str) -> None:
        for running in self._unstarted.copy():
            is_chosen = running.request.handler == hook and running.request.queue is None
            may_recall = is_chosen and running.began is None
            if may_recall and self._unstarted.pop(running, None) is not None:
                self._end(running, None)

    def _accept(self, call_id: int, fields: Sequence[Any], is_alone: bool, start_by: float) -> None:
        """Handle RUN. `is_alone` says that no other attempt runs in this process meanwhile."""
        if is_alone and self._threads.is_used:
            self._threads.submit_to_main(partial(self._begin, call_id, fields, is_alone, start_by))
        else:
            self._begin(call_id, fields, is_alone, start_by)

    def _begin(self, call_id: int, fields: Sequence[Any], is_alone: bool, start_by: float) -> None:
        """Start a request, or end it at once if it cannot run or is too late. Hot path."""
        self._board.begun = call_id  # before `start_by` is checked; see `QueueingChild`
        request = AttemptRequest(*fields)
        series = None
        if request.following:
            series = SeriesQueue(
                call_id, request, start_by, self._channel, self._site.outcome_bytes_max
            )
            self._watch.add(series)
        running = self._add(call_id, request, series)
        # An attempt that is alone occupies the thread that would receive the values.
        if not is_alone and request.queue is None:
            running.context.usage.key_reader = partial(self._key_requests.read, call_id)
        # The hook is a group, whose series may pass from an async function to a sync one.
        if running.route != request.route:
            self._threads.is_used = True
        function = self._functions.find(request, running.route)
        if not callable(function):
            self._end(running, function)
        elif time.monotonic() >= start_by:  # the supervisor was paused, and the lease may be over
            self._end(running, None)
        else:
            self._dispatch(running, function, is_alone=is_alone)

    def _add(self, call_id: int, request: AttemptRequest, series: SeriesQueue | None) -> Running:
        """Create and register the `Running` of an attempt. For a group, choose its function."""
        running = Running(call_id, request, self._site, self._channel, self._board, series)
        dispatch = self._functions.dispatch
        if dispatch.groups:
            running.route = dispatch.route_of(request.route, running.context.topic)
        self._running[call_id] = running
        return running

    def _dispatch(self, running: Running, function: Function, *, is_alone: bool) -> None:
        is_async = running.route in self._functions.async_routes
        if is_async or is_alone:
            self._call_all(running, function)
        else:
            self._threads.submit(partial(self._call_all, running, function))

    def _call_all(self, running: Running, function: Function | None) -> None:
        """Call an attempt, and then its followers for as long as they run in this thread."""
        while function is not None:
            follower = self._variables.copy().run(self._call, running, function)
            if follower is None:
                return
            if follower.route is not running.route:
                function = self._find_or_end(follower)
            running = follower

    def _find_or_end(self, follower: Running) -> Function | None:
        """Return the next function in the series of a group, if that can run. Hot path."""
        function = self._functions.find(follower.request, follower.route)
        if callable(function):
            return function
        self._end(follower, function)
        return None

    def _call(self, running: Running, function: Function) -> Running | None:
        """Return the next attempt of its series, if this one ends in this thread. Hot path."""
        if self._board.is_tainted:
            return self._end(running, None)
        route = running.route
        returned: Outcome | Awaitable[Outcome]
        with nullcontext() if running.span is None else running.span.as_current():
            if route in self._functions.async_routes:
                returned = call_async(function, running.context, running.is_overdue)
            else:
                returned = running.call_in_thread(function)
            if isinstance(returned, Outcome):
                return self._end(running, returned)
            loop = self._functions.loop_of(route)
            task = partial(self._await, running, function, loop, returned, copy_context())
        if loop == "asyncio" and running.request.queue:
            track_asyncio_tasks()
        self._unstarted[running] = loop
        self._board.activity_of(loop).is_awaited = True
        (loops.TRIO if loop == "trio" else loops.ASYNCIO).start(task)
        return None

    async def _await(
        self,
        running: Running,
        function: Function,
        loop: Loop,
        attempt: Awaitable[Outcome],
        variables: Context,
    ) -> None:
        """Await an attempt. On trio, the rest of its series needs no further tasks. Hot path."""
        is_recalled = self._unstarted.pop(running, None) is None
        self._board.activity_of(loop).is_awaited = loop in self._unstarted.values()
        if is_recalled:
            assert isinstance(attempt, Coroutine), "it comes from `call_async`"
            return attempt.close()
        shares_task = loop == "trio" and running.route in self._functions.async_routes
        while True:
            outcome = await running.await_on(loop, attempt, variables)
            if self._channel.is_in_fork:  # it has returned from the function
                os._exit(0)
            if running.request.queue and self._site.fails_late_jobs:
                outcome = running.unless_overdue(outcome)
            follower = self._end(running, outcome)
            if follower is None:
                return None
            if follower.route is not running.route:
                other = self._find_or_end(follower)
                if other is None:
                    return None
                function = other
                is_async = follower.route in self._functions.async_routes
                shares_task = (
                    shares_task and is_async and self._functions.loop_of(follower.route) == loop
                )
            if not shares_task:
                return self._dispatch(follower, function, is_alone=False)
            running = follower
            attempt = call_async(function, running.context, running.is_overdue)
            variables = self._variables.copy()

    def _advance(self, running: Running, success: Succeeded, took_us: int) -> Running | None:
        """Return the next attempt of a series, if there is one and it may start. Hot path."""
        series = running.series
        if series is None or self._board.is_tainted:
            return None
        if self._site.finish(running.context, success) is not success:
            return None
        with series.lock:
            if not series.advance(running.context.revision, success, took_us):
                return None
            key_reader = running.context.usage.key_reader
            del running.context
            follower = self._add(running.id, running.request, series)
            follower.context.usage.key_reader = key_reader
            return follower

    def _end(self, running: Running, outcome: Outcome | None) -> Running | None:
        """Report an outcome, and return the next attempt of its series, if any. Hot path."""
        request = running.request
        if self._order is not None:
            self._order.note(running.context, outcome)
        took_us = None
        # Only the user's hooks run in series: jobs have a queue, and built-in handlers have
        # settings.
        if isinstance(outcome, Succeeded) and request.queue is None and request.settings is None:
            assert running.began is not None, "it has run"
            took_us = int(1e6 * (time.monotonic() - running.began))
            if follower := self._advance(running, outcome, took_us):
                return follower
        self._report(running, outcome, took_us)
        return None

    def _report(self, running: Running, outcome: Outcome | None, took_us: int | None) -> None:
        """End a call with its last outcome. Hot path."""
        del self._running[running.id]
        context = running.context
        del running.context  # a cycle would keep the payload until the next collection
        is_job = running.request.queue is not None
        peak_bytes = 0
        if is_job:
            if running.began is not None:
                took_s = time.monotonic() - running.began
                self._board.was_quick = took_s < protocol.QUICK_S and not running.is_on_loop
            self._cleanup.after_job(context.revision, is_idle=not self._running)
            peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_BYTES
        has_left_code = False
        if running.was_stopped:
            if isinstance(outcome, Failed) and isinstance(outcome.cause, Stopped):
                running.report(outcome.error + "\n", None)  # shows where it was waiting
                if not is_job and running.is_overdue():
                    self._site.finish(context, outcome)  # so does a worker's log
            outcome = None
            if is_job or not running.is_on_loop:  # async hooks may share tasks and threads
                modules = {each.function.__module__ for each in self._functions.handlers}
                has_left_code = has_leftovers(context, modules)
        if running.span is not None:
            name = _SPAN_OUTCOMES.get(type(outcome), "stopped")
            running.span.end("error" if name == "failed" else None, {"tremula.outcome": name})
        details = context.traceparent, peak_bytes, has_left_code, running.was_interrupted
        try:
            wire = outcome_to_wire(outcome and self._site.finish(context, outcome), took_us)
            frame = pack(protocol.DONE, running.id, wire, *details)
            if len(frame) > self._site.outcome_bytes_max:
                raise ValueError(f"they have {len(frame)} bytes")
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            failed = Failed(error_text(f"the effects cannot be sent: {error}"))
            frame = pack(protocol.DONE, running.id, outcome_to_wire(failed), *details)
        if running.series is not None:
            frame = running.series.close() + frame
        # Send a job's outcome at once, or a crash in another attempt could repeat the job.
        if is_job:
            self._channel.write(frame)
        else:
            self._channel.write_soon(frame)


def run_attempts(site: Site, handlers: Sequence[Handler], channel: Channel, board: int) -> NoReturn:
    """Serve the supervisor, and exit without returning into the template's frames."""
    os.set_inheritable(board, False)
    runner = _Runner(site, handlers, channel, Board.open(board))
    for number in (*SUPERVISORS_SIGNALS, STOP_SIGNAL):
        restore_handler(number)  # from the one for the import
        replace_handler(number, runner.on_signal)
    with suppress(OSError):  # when memory runs out, the kernel should spare the supervisor
        Path("/proc/self/oom_score_adj").write_text("1000")
    faulthandler.enable(2)
    with suppress(AttributeError):  # a kill must not lose what the code has printed
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    status = 1
    try:
        runner.run()
        status = 0
    except BaseException:
        log.exception("a process of the worker has failed")
    finally:
        flush_output()
        os._exit(status)


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the code may have closed or replaced it
            stream.flush()
