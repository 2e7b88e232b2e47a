"""Start and watch one handler host process. Kill it if it hangs, and restart it if it dies.

This module only detects which attempts were interrupted; `host` decides what happens to them. A
flight is an attempt that is currently in the process, even if its caller has abandoned it.
"""

import os
import signal
import sys
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from subprocess import PIPE
from typing import Any, Final, NamedTuple

import trio

from hooks.configuration.config import LoadProblem, RegisteredFunction
from hooks.configuration.definition import BUILT_IN
from hooks.configuration.python_settings import PythonSettings
from hooks.effects import Effect
from hooks.execution.attempt import (
    Attempt,
    Failed,
    FailureKind,
    JobOutput,
    Outcome,
    Postponed,
    Succeeded,
)
from hooks.handlers import frames
from hooks.handlers.cancellation import forward_cancellation
from hooks.handlers.output_capture import OutputForwarder, line_of
from hooks.limits import HookLimits
from hooks.ports import Log, Spawn

_READ_BYTES: Final = 64 * 1024
_NO_MESSAGE: Final = "it exited without a message"
_DRAIN_SECONDS: Final = 0.5  # time to read the remaining output of a dead process


class Interrupted(NamedTuple):
    """The process ended while the attempt was running."""

    suspect: bool  # this attempt may have been the cause


Land = Callable[[Outcome | Interrupted], None]
"""Called with an attempt's result, unless the attempt was abandoned."""


class Flight:
    """An attempt that is running in the host process."""

    __slots__ = (
        "_land", "handler_id", "identifier", "is_abandoned", "note", "output", "overdue_at",
    )  # fmt: skip

    def __init__(self, identifier: int, handler_id: str, overdue_at: float, land: Land) -> None:
        self.identifier = identifier
        self.handler_id = handler_id
        self.overdue_at = overdue_at
        self.is_abandoned = False  # its caller is no longer waiting
        self._land = land
        self.note: JobOutput | None = None  # jobs only
        self.output = ""  # the tail of its log

    def land(self, result: Outcome | Interrupted) -> None:
        """Deliver the result, unless the attempt was abandoned. Hot path."""
        if not self.is_abandoned:
            self._land(result)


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
        on_guilty: Callable[[str], None],
    ) -> None:
        """`on_guilty` is called with the id of a handler that brought down the process."""
        # Set after the first start:
        self.functions: list[RegisteredFunction] = []
        self.problems: list[LoadProblem] = []  # code that failed to load; the rest still runs
        self.files: list[str] = []  # files whose changes may affect the loaded handlers
        self.restarts = 0
        self.pid: int | None = None
        self._name = name
        self._settings = settings
        # The child imports from this interpreter's path, never from its working directory.
        self._environment = {**environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        self._log = log
        self._printed = OutputForwarder(log, name, limits)
        self._limits = limits
        self._spawn = spawn
        self._on_guilty = on_guilty
        self._verdict = trio.Event()  # set when the first start succeeds or fails
        self._problem: str | None = None
        self._loading = ""  # what it is currently importing
        self._ready = trio.Event()
        self._flights: dict[int, Flight] = {}
        self._identifier = 0
        self._blamed: int | None = None  # the flight that the process was killed for
        self._overdue = False
        self._outbox: list[bytes] = []
        self._wake_writer = trio.Event()
        self._wake_watcher = trio.Event()
        self._watched_until = inf

    async def wait_first_start(self) -> str | None:
        """Wait for the first start. Return the reason if it failed, or None."""
        await self._verdict.wait()
        return self._problem

    async def run(self) -> None:
        """Keep a process alive until cancelled."""
        pause_ms = self._limits.host_restart_ms_first
        while True:
            try:
                await self._live()
            except OSError as error:
                self._problem = f"cannot start {sys.executable}: {error}"
            if self._problem is None:
                pause_ms = self._limits.host_restart_ms_first
            else:
                self._verdict.set()
                self._log.error("handler host not started", host=self._name, reason=self._problem)
                pause_ms = min(2 * pause_ms, self._limits.host_restart_ms_max)
            self.restarts += 1
            await trio.sleep(pause_ms / 1000)

    @property
    def is_ready(self) -> bool:
        """Whether attempts can be launched now."""
        return self._ready.is_set()

    async def execute(self, attempt: Attempt) -> Outcome | Interrupted:
        """Run an attempt as soon as the process is ready."""
        while not self.is_ready:
            await self._ready.wait()
        results: list[Outcome | Interrupted] = []
        landed = trio.Event()

        def land(result: Outcome | Interrupted) -> None:
            results.append(result)
            landed.set()

        flight = self.launch(attempt, land)
        try:
            async with forward_cancellation(
                attempt, partial(self._send, frames.CANCEL, flight.identifier)
            ):
                await landed.wait()
        finally:
            self.abandon(flight)
        return results[0]

    def launch(self, attempt: Attempt, land: Land) -> Flight:
        """Send an attempt to the process, which must be ready. Hot path."""
        self._identifier = identifier = self._identifier + 1
        handler_id = handler_id_of(attempt)
        grace = self._limits.host_grace_ms / 1000
        overdue_at = trio.current_time() + attempt.timeout_seconds + grace
        flight = Flight(identifier, handler_id, overdue_at, land)
        flight.note = attempt.note
        self._flights[identifier] = flight
        if flight.overdue_at < self._watched_until:
            self._wake_watcher.set()
        self._send(
            frames.RUN,
            identifier,
            handler_id,
            attempt.handler.name,
            [delivery.to_wire() for delivery in attempt.deliveries],
            attempt.number,
            attempt.token,
            attempt.cluster_id,
            attempt.handler.timeout_ms,
            attempt.coalesced,
            _built_in(attempt),
            attempt.is_at_job,
        )
        return flight

    def abandon(self, flight: Flight) -> bool:
        """Stop an attempt. Return False if it has already ended or been abandoned.

        Another node may be about to run it. A sync handler cannot be cancelled, so its process is
        killed if it does not finish within the grace period.
        """
        if flight.is_abandoned or flight.identifier not in self._flights:
            return False
        flight.is_abandoned = True
        flight.overdue_at = trio.current_time()
        self._send(frames.CANCEL, flight.identifier)
        self._wake_watcher.set()
        return True

    async def _live(self) -> None:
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
        ended_by_itself = False
        try:
            async with trio.open_nursery() as nursery:
                printed_all = trio.Event()
                nursery.start_soon(self._printed.follow, process.stderr, printed_all)
                nursery.start_soon(self._watch, process)
                nursery.start_soon(self._write, process.stdin)
                await self._read(process.stdout)
                signal_group(process)
                with trio.move_on_after(_DRAIN_SECONDS):
                    await printed_all.wait()
                ended_by_itself = True
                nursery.cancel_scope.cancel()
        finally:
            self._ready = trio.Event()  # send no new attempts to a dead process
            signal_group(process)
            with trio.CancelScope(shield=True):
                await process.wait()
                for stream in (process.stdin, process.stdout, process.stderr):
                    await stream.aclose()
            self.pid = None
            self._land_all(process.returncode, ended_by_itself)

    def _land_all(self, status: int | None, ended_by_itself: bool) -> None:
        """Resolve every flight after the process has ended."""
        flights, self._flights = self._flights, {}
        alone = len(flights) == 1 and ended_by_itself
        for identifier, flight in flights.items():
            if identifier == self._blamed or (alone and self._overdue):
                self._on_guilty(flight.handler_id)
                text = "killed at its timeout: it did not return"
                flight.land(Failed(FailureKind.TIMEOUT, text, output=flight.output))
            elif alone and self._blamed is None:
                self._on_guilty(flight.handler_id)
                text = f"the handler host died: {describe_status(status)}"
                flight.land(Failed(FailureKind.CRASH, text, output=flight.output))
            else:
                flight.land(Interrupted(suspect=self._blamed is None and ended_by_itself))
        if ended_by_itself and self._problem is None:
            self._log.warning(
                "handler host died",
                host=self._name,
                status=describe_status(status),
                attempts=len(flights),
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
            if flight := self._flights.pop(message[1], None):
                effects = tuple([Effect(name, tuple(args)) for name, args in message[2]])
                flight.land(Succeeded(effects, flight.output, message[3], message[4]))
        elif kind == frames.FAILED:
            if flight := self._flights.pop(message[1], None):
                failure, error, final, *rest = message[2:]
                failed = Failed(FailureKind(failure), error, final, flight.output, *rest)
                flight.land(failed)
        elif kind == frames.STUCK:
            if message[1] in self._flights:
                self._blamed = message[1]
        elif kind == frames.LOG:
            fields = {str(name): value for name, value in message[3].items()}
            self._printed.write(message[1], message[2], fields)
            self._note(message[4], line_of(message[2], fields), None)
        elif kind == frames.NOTE:
            self._note(*message[1:])
        elif kind == frames.NOT_YET:
            if flight := self._flights.pop(message[1], None):
                flight.land(Postponed(message[2], flight.output))
        elif kind == frames.LOADING:
            self._loading = f": it was at {message[1]}"
            self._problem = _NO_MESSAGE + self._loading
        elif kind == frames.READY:
            self.functions = [
                RegisteredFunction(
                    handler_id=found[0], where=found[1], pattern=found[2], options=found[3]
                )
                for found in message[1]
            ]
            self.problems = [
                LoadProblem(name=name, text=text, suggestion=suggestion)
                for name, text, suggestion in message[2]
            ]
            self.files = list(message[3])
            self._problem = None
            self._ready.set()
            self._verdict.set()
        elif kind == frames.REFUSED:
            self._problem = message[1]

    def _note(self, identifier: int, text: str, percent: int | None) -> None:
        flight = self._flights.get(identifier)
        if flight is None:
            return
        flight.output = (flight.output + text)[-self._limits.output_shown_bytes_max :]
        if flight.note is not None:
            flight.note(text, percent)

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
            overdue_at = min((f.overdue_at for f in self._flights.values()), default=inf)
            # Most flights end before this and newer ones are due later, so wakeups are rare.
            self._watched_until = overdue_at
            self._wake_watcher = trio.Event()
            with trio.move_on_at(overdue_at):
                await self._wake_watcher.wait()
                continue
            # The node itself may have been suspended, so let it read results from the pipe.
            await trio.sleep(self._limits.host_grace_ms / 1000)
            overdue = {
                identifier: flight
                for identifier, flight in self._flights.items()
                if flight.overdue_at <= overdue_at
            }
            if overdue:
                if all(flight.is_abandoned for flight in overdue.values()):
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


def signal_group(process: trio.Process, number: signal.Signals = signal.SIGKILL) -> None:
    """Send a signal to the process and to the descendants that are still in its group."""
    try:
        os.killpg(process.pid, number)
    except ProcessLookupError:
        pass


def describe_status(status: int | None) -> str:
    """Describe an exit status in words."""
    if status is None:
        return "still running"
    if status >= 0:
        return f"exit status {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"
