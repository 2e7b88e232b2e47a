"""Start and watch one handler host process. Kill it if it hangs, and restart it if it dies.

This module only detects which attempts were interrupted; `host` decides what happens to them. A
flight is an attempt that is currently in the process, even if its caller has abandoned it.
"""

import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from math import inf
from subprocess import PIPE
from typing import Any, Final, NamedTuple

import trio

from hooks.attempts.attempt import Attempt, JobOutput
from hooks.configuration.definition import BUILT_IN
from hooks.configuration.python_settings import PythonSettings
from hooks.configuration.sections import LoadProblem
from hooks.handlers import frames
from hooks.handlers.cancellation import forward_cancellation
from hooks.handlers.output_capture import OutputForwarder
from hooks.limits import HookLimits
from hooks.ports import Spawn
from hooks.processes.command import signal_group
from hooks.registry import RegisteredFunction
from tremula.events.ancestry import ancestors_of
from tremula.runtime.api.context import Log
from tremula.runtime.calls.logs import format_line
from tremula.runtime.calls.outcomes import (
    Failed,
    FailureKind,
    Outcome,
    outcome_from_wire,
)
from tremula.runtime.processes.process_tree import describe_status
from tremula.runtime.tasks.callback_result import CallbackResult

_READ_BYTES: Final = 64 * 1024
_NO_MESSAGE: Final = "it exited without a message"
_DRAIN_SECONDS: Final = 0.5  # time to read the remaining output of a dead process


class Interrupted(NamedTuple):
    """The process ended while the attempt was running."""

    suspect: bool  # this attempt may have been the cause


OnResult = Callable[[Outcome | Interrupted], None]
"""Called with an attempt's result, unless the attempt was abandoned."""


@dataclass(slots=True, eq=False, repr=False)
class HostCall:
    """An attempt that is running in the host process."""

    attempt_id: int
    handler_id: str
    overdue_at: float
    _on_result: OnResult
    job_output: JobOutput | None  # jobs only
    is_abandoned: bool = False  # its caller is no longer waiting
    output: str = ""  # the tail of its log

    def finish(self, result: Outcome | Interrupted) -> None:
        """Deliver the result, unless the attempt was abandoned. Hot path."""
        if not self.is_abandoned:
            self._on_result(result)


class HostProcess:
    """A process that runs attempts and is restarted whenever it ends."""

    def __init__(
        self,
        name: str,
        settings: Mapping[str, object],
        environment: Mapping[str, str],
        log: Log,
        limits: HookLimits,
        spawn: Spawn,
        on_crash_blamed: Callable[[str], None],
    ) -> None:
        """`on_crash_blamed` is called with the id of a handler that brought down the process."""
        # Set after the first start:
        self.functions: list[RegisteredFunction] = []
        self.problems: list[LoadProblem] = []  # code that failed to load; the rest still runs
        self.files: list[str] = []  # files whose changes may affect the loaded handlers
        self.startup_errors: list[str] = []  # of callbacks, which the process keeps retrying
        self.restarts = 0
        self.pid: int | None = None
        self._name = name
        self._settings = settings
        # The child imports from this interpreter's path, never from its working directory.
        self._environment = {**environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        self._log = log
        self._output = OutputForwarder(log, name, limits)
        self._limits = limits
        self._spawn = spawn
        self._on_crash_blamed = on_crash_blamed
        self._first_start_done = trio.Event()  # set when the first start succeeds or fails
        self._problem: str | None = None
        self._loading = ""  # what it is currently importing
        self._ready = trio.Event()
        self._has_callbacks = False
        self._stopped: trio.Event | None = None  # exists once `shut_down` has begun
        self._calls: dict[int, HostCall] = {}
        self._last_attempt_id = 0
        self._blamed: int | None = None  # the flight that the process was killed for
        self._overdue = False
        self._outbox: list[bytes] = []
        self._wake_writer = trio.Event()
        self._wake_watcher = trio.Event()
        self._watched_until = inf

    async def wait_first_start(self) -> str | None:
        """Wait for the first start. Return the reason if it failed, or None."""
        await self._first_start_done.wait()
        return self._problem

    async def run(self) -> None:
        """Keep a process alive until cancelled."""
        backoff_ms = self._limits.host_restart_ms_first
        while self._stopped is None:
            try:
                await self._run_once()
            except OSError as error:
                self._problem = f"cannot start {sys.executable}: {error}"
            if self._problem is None:
                backoff_ms = self._limits.host_restart_ms_first
            else:
                self._first_start_done.set()
                self._log.error("handler host not started", host=self._name, reason=self._problem)
                backoff_ms = min(2 * backoff_ms, self._limits.host_restart_ms_max)
            self.restarts += 1
            await trio.sleep(backoff_ms / 1000)

    async def shut_down(self) -> None:
        """Run the shut-down callbacks once, and wait for them."""
        if not (self._has_callbacks and self.is_ready):
            return
        if self._stopped is None:
            self._stopped = trio.Event()
            self._send(frames.STOP)
        with trio.move_on_after(self._limits.host_callbacks_ms_max / 1000):
            return await self._stopped.wait()
        self._log.warning("shut-down callbacks exceeded host_callbacks_ms_max", host=self._name)
        self._stopped.set()

    @property
    def is_ready(self) -> bool:
        """Whether attempts can be launched now."""
        return self._ready.is_set()

    async def execute(self, attempt: Attempt) -> Outcome | Interrupted:
        """Run an attempt as soon as the process is ready."""
        while not self.is_ready:
            await self._ready.wait()
        result: CallbackResult[Outcome | Interrupted] = CallbackResult()
        call = self.launch(attempt, result.set)
        try:
            async with forward_cancellation(
                attempt, partial(self._send, frames.CANCEL, call.attempt_id)
            ):
                outcome = await result.wait()
        finally:
            self.abandon(call)
        return outcome

    def launch(self, attempt: Attempt, on_result: OnResult) -> HostCall:
        """Send an attempt to the process, which must be ready. Hot path."""
        self._last_attempt_id = attempt_id = self._last_attempt_id + 1
        handler_id = handler_id_of(attempt)
        grace = self._limits.host_grace_ms / 1000
        overdue_at = trio.current_time() + attempt.timeout_seconds + grace
        call = HostCall(attempt_id, handler_id, overdue_at, on_result, attempt.job_output)
        self._calls[attempt_id] = call
        if call.overdue_at < self._watched_until:
            self._wake_watcher.set()
        self._send(
            frames.RUN,
            attempt_id,
            handler_id,
            attempt.handler.name,
            [delivery.to_wire() for delivery in attempt.deliveries],
            attempt.number,
            attempt.token,
            (attempt.cluster_id, ancestors_of(attempt.cluster_id)),
            attempt.handler.timeout_ms,
            attempt.coalesced,
            attempt.traceparent,
            _built_in(attempt),
            attempt.handler.queue if attempt.is_job else None,
        )
        return call

    def abandon(self, call: HostCall) -> bool:
        """Stop an attempt. Return False if it has already ended or been abandoned.

        Another node may be about to run it. A sync handler cannot be cancelled, so its process is
        killed if it does not finish within the grace period.
        """
        if call.is_abandoned or call.attempt_id not in self._calls:
            return False
        call.is_abandoned = True
        call.overdue_at = trio.current_time()
        self._send(frames.CANCEL, call.attempt_id)
        self._wake_watcher.set()
        return True

    async def _run_once(self) -> None:
        """Run the process once, from spawning it to reaping it."""
        self._problem = _NO_MESSAGE
        self._loading = ""
        self._blamed, self._overdue = None, False
        self._outbox = []
        process = await self._spawn(
            [sys.executable, "-P", "-m", "hooks.handlers.host_main"],
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            start_new_session=True,
            env=self._environment,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self.pid = process.pid
        self._send(frames.START, frames.VERSION, self._settings)
        exited_unprompted = False
        try:
            async with trio.open_nursery() as nursery:
                printed_all = trio.Event()
                nursery.start_soon(self._output.forward, process.stderr, printed_all)
                nursery.start_soon(self._watch, process)
                nursery.start_soon(self._write, process.stdin)
                await self._read(process.stdout)
                signal_group(process)
                with trio.move_on_after(_DRAIN_SECONDS):
                    await printed_all.wait()
                exited_unprompted = True
                nursery.cancel_scope.cancel()
        finally:
            if self.is_ready:  # otherwise attempts may be waiting for this event
                self._ready = trio.Event()  # send no new attempts to a dead process
            signal_group(process)
            with trio.CancelScope(shield=True):
                await process.wait()
                for stream in (process.stdin, process.stdout, process.stderr):
                    await stream.aclose()
            self.pid = None
            self._finish_all(process.returncode, exited_unprompted)

    def _finish_all(self, status: int | None, exited_unprompted: bool) -> None:
        """Resolve every flight after the process has ended."""
        calls, self._calls = self._calls, {}
        alone = len(calls) == 1 and exited_unprompted
        for attempt_id, call in calls.items():
            if attempt_id == self._blamed or (alone and self._overdue):
                self._on_crash_blamed(call.handler_id)
                text = "killed at its timeout: it did not return"
                call.finish(Failed(text, kind=FailureKind.TIMEOUT, output=call.output))
            elif alone and self._blamed is None:
                self._on_crash_blamed(call.handler_id)
                text = f"the handler host died: {describe_status(status)}"
                call.finish(Failed(text, kind=FailureKind.CRASH, output=call.output))
            else:
                call.finish(Interrupted(suspect=self._blamed is None and exited_unprompted))
        if exited_unprompted and self._problem is None:
            self._log.warning(
                "handler host died",
                host=self._name,
                status=describe_status(status),
                attempts=len(calls),
                killed=self._overdue or self._blamed is not None,
            )

    async def _read(self, stream: trio.abc.ReceiveStream) -> None:
        reader = frames.FrameReader(self._limits.host_frame_bytes_max)
        try:
            while data := await stream.receive_some(_READ_BYTES):
                for message in reader.feed(bytes(data)):
                    self._on_message(message)
                if self._blamed is not None:
                    return
        except (ValueError, IndexError, TypeError, KeyError) as error:
            self._log.error(
                "handler host sent an invalid frame", host=self._name, reason=str(error)
            )

    def _on_message(self, message: tuple[Any, ...]) -> None:
        kind = message[0]
        if kind == frames.DONE:
            if call := self._calls.get(message[1]):
                outcome = outcome_from_wire(message[2], call.output)
                del self._calls[message[1]]
                call.finish(outcome or Interrupted(suspect=False))
        elif kind == frames.STUCK:
            if message[1] in self._calls:
                self._blamed = message[1]
        elif kind == frames.LOG:
            fields = {str(name): value for name, value in message[3].items()}
            self._output.write(message[1], message[2], fields)
            self._on_job_output(message[4], format_line(message[2], fields), None)
        elif kind == frames.JOB_OUTPUT:
            self._on_job_output(*message[1:])
        elif kind == frames.LOADING:
            self._loading = f": it was at {message[1]}"
            self._problem = _NO_MESSAGE + self._loading
        elif kind == frames.READY:
            self.functions = [RegisteredFunction(*found) for found in message[1]]
            self.problems = [
                LoadProblem(name=name, text=text, suggestion=suggestion)
                for name, text, suggestion in message[2]
            ]
            self.files = list(message[3])
            self.startup_errors, self._has_callbacks = list(message[4]), message[5]
            self._problem = None
            self._ready.set()
            self._first_start_done.set()
        elif kind == frames.STOPPED and self._stopped is not None:
            self._stopped.set()
        elif kind == frames.REFUSED:
            self._problem = message[1]

    def _on_job_output(self, attempt_id: int, text: str, percent: int | None) -> None:
        call = self._calls.get(attempt_id)
        if call is None:
            return
        call.output = (call.output + text)[-self._limits.output_shown_bytes_max :]
        if call.job_output is not None:
            call.job_output(text, percent)

    async def _watch(self, process: trio.Process) -> None:
        """Kill the process if it does not start in time or an attempt is overdue."""
        with trio.move_on_after(self._limits.host_start_ms_max / 1000):
            await self._ready.wait()
        if not self._ready.is_set():
            self._problem = (
                f"its modules did not load in {self._limits.host_start_ms_max} ms{self._loading}"
            )
            signal_group(process)
            return
        while True:
            overdue_at = min((f.overdue_at for f in self._calls.values()), default=inf)
            # Most flights end before this and newer ones are due later, so wakeups are rare.
            self._watched_until = overdue_at
            self._wake_watcher = trio.Event()
            with trio.move_on_at(overdue_at):
                await self._wake_watcher.wait()
                continue
            # The node itself may have been suspended, so let it read results from the pipe.
            await trio.sleep(self._limits.host_grace_ms / 1000)
            overdue = {
                attempt_id: call
                for attempt_id, call in self._calls.items()
                if call.overdue_at <= overdue_at
            }
            if overdue:
                if all(call.is_abandoned for call in overdue.values()):
                    self._blamed = next(iter(overdue))
                else:
                    self._overdue = True
                signal_group(process)
                return

    def _send(self, *message: object) -> None:
        self._outbox.append(frames.pack(*message))
        self._wake_writer.set()

    async def _write(self, stream: trio.abc.SendStream) -> None:
        try:
            while True:
                if not self._outbox:
                    self._wake_writer = trio.Event()
                    await self._wake_writer.wait()
                data, self._outbox = b"".join(self._outbox), []
                await stream.send_all(data)
        except trio.BrokenResourceError:
            return  # the process is dead or dying, which the reader will notice


def handler_id_of(attempt: Attempt) -> str:
    """Return the id under which the host process knows the handler. Hot path."""
    handler = attempt.handler
    if isinstance(handler.settings, PythonSettings) and handler.type not in BUILT_IN:
        return str(handler.settings.handler_id)
    return f"{handler.type}:{handler.name}"


def _built_in(attempt: Attempt) -> list[object] | None:
    """Return the type and settings to send with an attempt of a built-in handler, or None."""
    if attempt.handler.type not in BUILT_IN or attempt.handler.settings is None:
        return None
    return [attempt.handler.type.value, attempt.settings()]
