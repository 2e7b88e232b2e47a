"""The process that runs jobs.

A sync function runs in the main thread, where a signal interrupts even a blocking call, and where
it may fork and set signal handlers. Async functions run in the threads of `Loops`.
"""

from __future__ import annotations

import faulthandler
import inspect
import os
import resource
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NoReturn

import trio

from tremula.client.client import Client, make_client
from tremula.client.jobs.handle import start_attempt_span
from tremula.events.ancestry import ClusterId
from tremula.events.event import Event
from tremula.jobs.definition import Policy
from tremula.limits.events import JOB_LOG_BYTES_MAX
from tremula.net.dialer import TcpDialer
from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.calls.attempt import call_async, call_sync, log_failure
from tremula.runtime.calls.context import JobContext, attach
from tremula.runtime.calls.logs import WorkerLog, log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded, outcome_to_wire
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.loop_choice import choose_loop
from tremula.runtime.loading.routes import checked_definition
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.queues.clients import WorkerClients
from tremula.runtime.queues.starters import start_runs, starters_of
from tremula.runtime.runner import protocol
from tremula.runtime.runner.cleanup import Cleanup
from tremula.runtime.runner.leftovers import has_leftovers, track_asyncio_tasks
from tremula.runtime.runner.loops import Loops, shown_on
from tremula.runtime.runner.protocol import Board
from tremula.runtime.supervisor.settings import Handler, Program, RouteKey
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.signal_handlers import replace_handler
from tremula.runtime.tasks.tracing import Span
from tremula.values.encoding import keep_tail

_MAXRSS_BYTES: Final = 1 if sys.platform == "darwin" else 1024
_SPAN_OUTCOMES: Final[dict[type, str]] = {
    Succeeded: "succeeded",
    Failed: "failed",
    Postponed: "postponed",
}


class _Channel:
    """The socket to the supervisor, for any thread of this process, but not for its forks."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.pid = os.getpid()
        self._lock = threading.RLock()  # a signal handler may log

    def send(self, frame: bytes) -> None:
        if os.getpid() == self.pid:
            with self._lock:
                while frame:
                    frame = frame[os.write(self.descriptor, frame) :]


class _Running:
    """One attempt. Implements `WorkerChannel`."""

    def __init__(self, job_id: int, channel: _Channel, board: Board, span: Span | None) -> None:
        self.job_id = job_id
        self.span = span
        self.was_cancelled = False
        self.was_stopped = False
        self.cancel_task: Callable[[], None] = lambda: None
        self._channel = channel
        self._board = board

    @property
    def is_cancelled(self) -> bool:
        return self.was_cancelled or self._board.cancelled == self.job_id

    def report(self, text: str, percent: int | None) -> None:
        text = keep_tail(text, JOB_LOG_BYTES_MAX)
        self._channel.send(pack(protocol.REPORT, self.job_id, text, percent))

    def set_policy(self, policy: Policy) -> None:
        self._channel.send(pack(protocol.SET_POLICY, self.job_id, policy))


class _Runner:
    def __init__(
        self,
        program: Program,
        handlers: Sequence[Handler],
        cleanup: Cleanup,
        channel: _Channel,
        board: Board,
    ) -> None:
        self._program = program
        self._cleanup = cleanup
        self._handlers = {(each.queue, each.names): each for each in handlers}
        self._are_async = {key: is_async(each.function) for key, each in self._handlers.items()}
        self._channel = channel
        self._board = board
        self._loops = Loops()
        self._loop_of = cache(lambda route: choose_loop(self._handlers[route].function))
        self._clients: dict[str, WorkerClients] = {}
        self._running: dict[int, _Running] = {}
        self._in_main_thread: _Running | None = None

    def run(self) -> None:
        replace_handler(protocol.STOP_SIGNAL, self._interrupt)
        for when, function in CALLBACKS:
            if when == "startup":
                self._call_back(function)
        self._cleanup.after_startup()
        self._channel.send(
            pack(protocol.READY, [each.describe() for each in self._handlers.values()])
        )
        threads_s, is_last = self._serve()
        for when, function in reversed(CALLBACKS):
            if when == "shutdown":
                try:
                    self._call_back(function)
                except Exception:
                    log.exception("a shut-down callback failed")
        for clients in self._clients.values():
            clients.close()
        self._cleanup.before_exit(threads_s, is_last=is_last)

    def _call_back(self, function: Callable[[], object]) -> None:
        returned = function()
        if inspect.isawaitable(returned):
            self._loops.wait(choose_loop(function), returned)

    def _serve(self) -> tuple[float, bool]:
        """Obey the supervisor until EXIT, and return its fields."""
        reader = FrameReader(protocol.FRAME_BYTES_MAX)
        while data := os.read(self._channel.descriptor, protocol.READ_BYTES):
            messages = list(reader.feed(data))
            for message in messages:
                if message[0] == protocol.EXIT:
                    return message[1], message[2]
            for kind, *fields in messages:
                if kind == protocol.RUN:
                    copy_context().run(self._begin, *fields)
                elif kind == protocol.START_RUNS:
                    self._loops.wait("trio", self._start_runs())
                elif running := self._running.get(fields[0]):
                    running.was_cancelled = True
                    if kind == protocol.STOP:
                        running.was_stopped = True
                        running.cancel_task()
        return 0, False

    def _begin(
        self,
        route: RouteKey,
        fields: Sequence[Any],
        attempt: int,
        token: int,
        cluster_id: str,
        ancestors: Sequence[Any],
        start_by: float,
    ) -> None:
        """Hot path."""
        queue = self._handlers[route].queue
        event = Event(*fields)
        span = start_attempt_span(queue, event, attempt)
        running = _Running(event.revision, self._channel, self._board, span)
        self._running[event.revision] = running
        job = JobContext(
            deliveries=(Delivery(event, event.topic, False, is_job=True),),
            handler=event.topic,
            attempt=attempt,
            fencing_token=token,
            cluster_id=ClusterId.of(cluster_id, ancestors) if ancestors else cluster_id,
            log=WorkerLog(event.revision, running),
            traceparent=None if span is None else span.traceparent,
            clients=self._clients_of(queue),
            job=running,
            queue=queue,
        )
        if time.monotonic() >= start_by:  # the supervisor was paused, and the lease may be over
            self._end(running, job, Postponed())
            return
        with nullcontext() if span is None else span.as_current():
            self._call(route, running, job)

    def _call(self, route: RouteKey, running: _Running, job: JobContext) -> None:
        function = self._handlers[route].function
        returned: Outcome | Awaitable[Outcome]
        if self._are_async[route]:
            returned = call_async(function, job)
        else:
            try:
                self._in_main_thread = running
                returned = call_sync(function, job)
                self._in_main_thread = None
            except BaseException as error:
                self._in_main_thread = None
                returned = Failed(error_text(error), cause=error)
        if isinstance(returned, Outcome):
            self._end(running, job, returned)
            return
        loop = self._loop_of(route)
        scope = trio.CancelScope()
        if loop == "trio":
            attach(job, scope=scope)
        else:
            track_asyncio_tasks()
        task = partial(shown_on, self._board, job.id, returned)
        on_end = partial(self._end_task, running, job)
        running.cancel_task = self._loops.start(loop, task, scope, on_end)

    def _interrupt(self, *_: object) -> None:
        running = self._in_main_thread
        if running is not None and not running.was_stopped:
            running.was_stopped = True
            raise Stopped

    def _end_task(self, running: _Running, job: JobContext, result: Callable[[], Outcome]) -> None:
        if os.getpid() != self._channel.pid:  # a fork has returned from the function
            os._exit(0)
        try:
            outcome = result()
        except BaseException as error:
            outcome = Failed(error_text(error), cause=error)
        self._end(running, job, outcome)

    def _end(self, running: _Running, job: JobContext, outcome: Outcome | None) -> None:
        """Hot path."""
        del self._running[running.job_id]
        self._cleanup.after_job(running.job_id, is_idle=not self._running)
        is_dirty = False
        if running.was_stopped:
            if isinstance(outcome, Failed) and isinstance(outcome.cause, Stopped):
                running.report(outcome.error + "\n", None)  # shows where it was waiting
            outcome = None
            modules = {each.function.__module__ for each in self._handlers.values()}
            is_dirty = has_leftovers(job, modules)
        elif isinstance(outcome, Failed):
            log_failure(job, outcome)
        if running.span is not None:
            name = _SPAN_OUTCOMES.get(type(outcome), "stopped")
            running.span.end("error" if name == "failed" else None, {"tremula.outcome": name})
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAXRSS_BYTES
        details = job.traceparent, peak_bytes, is_dirty
        try:
            frame = pack(protocol.DONE, running.job_id, outcome_to_wire(outcome), *details)
            if len(frame) > protocol.FRAME_BYTES_MAX // 2:
                raise ValueError(f"they have {len(frame)} bytes")
        except (TypeError, ValueError, OverflowError) as error:
            failed = Failed(error_text(f"the effects cannot be sent: {error}"))
            frame = pack(protocol.DONE, running.job_id, outcome_to_wire(failed), *details)
        self._channel.send(frame)

    def _clients_of(self, queue: str) -> WorkerClients:
        if queue not in self._clients:
            trio_client = cache(partial(self._open_trio_client, queue))
            self._clients[queue] = WorkerClients(self._program.connection_of(queue), trio_client)
        return self._clients[queue]

    def _open_trio_client(self, queue: str) -> Client:
        endpoints, tls, options = self._program.connection_of(queue)
        nursery = self._loops.nursery
        return make_client(nursery, endpoints, network=TcpDialer(nursery), tls=tls, options=options)

    async def _start_runs(self) -> None:
        """Run the starters until the next message, which is EXIT."""
        async with trio.open_nursery() as nursery:
            for handler in self._handlers.values():
                for starter in starters_of([handler.function]):
                    queue = checked_definition(handler.function).queue  # `--queue` may differ
                    nursery.start_soon(start_runs, self._open_trio_client(queue), queue, starter)
            await trio.lowlevel.wait_readable(self._channel.descriptor)
            nursery.cancel_scope.cancel()


def run_jobs(
    program: Program, handlers: Sequence[Handler], cleanup: Cleanup, channel: int, board: int
) -> NoReturn:
    """Serve the supervisor, and exit without returning into the template's frames."""
    os.set_inheritable(channel, False)
    os.set_inheritable(board, False)
    for number in protocol.SUPERVISORS_SIGNALS:
        replace_handler(number, lambda *_: None)
    with suppress(OSError):  # when memory runs out, the kernel should spare the supervisor
        Path("/proc/self/oom_score_adj").write_text("1000")
    faulthandler.enable(2)
    with suppress(AttributeError):  # a kill must not lose what the job has printed
        sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    status = 1
    try:
        _Runner(program, handlers, cleanup, _Channel(channel), Board(board)).run()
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
