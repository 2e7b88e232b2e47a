"""The supervisor's side of one runner and its keeper.

An attempt that was stopped or has crashed ends only when the keeper reports that no process is
left. The exception is an async job that obeys its cancellation and leaves nothing running.
"""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

import trio

from tremula.events.ancestry import ancestors_of
from tremula.jobs.definition import Policy
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, outcome_from_wire
from tremula.runtime.processes import process_tree
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.processes.resources import memory_file, resident_bytes
from tremula.runtime.queues.attempt import LOST, TIMEOUT, Attempt
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import Board
from tremula.runtime.supervisor.keeper import KeeperLink
from tremula.runtime.supervisor.settings import RouteKey, WorkerSettings
from tremula.runtime.supervisor.template import Template
from tremula.values.units import format_size

CLEANUP_S: Final = 0.5
"""Time between interrupting and killing a job that has already had its grace period."""
EXIT_S_MAX: Final = 30.0  # for the shut-down callbacks
THREADS_S_MAX: Final = 5.0  # of that time, for the threads that are no daemons
RESTART_DELAY_MS: Final = 2_000  # for a job whose process did not start


class Child:
    """A runner, from the request to fork it until all of its processes are gone."""

    def __init__(
        self,
        template: Template,
        settings: WorkerSettings,
        *,
        is_shared: bool,
        on_suspect: Callable[[int], None],
    ) -> None:
        """`on_suspect` gets the id of a job that should have a process to itself next time."""
        self.is_shared = is_shared  # it runs several async jobs concurrently
        self.is_ready = False
        self.started = trio.Event()  # it is ready, or has failed
        self.ended = trio.Event()
        self.was_dismissed = False  # it was asked to exit
        self.attempts: dict[int, Attempt] = {}  # by job id
        self._template = template
        self._settings = settings
        self._on_suspect = on_suspect
        self._is_retired = False
        self._jobs_taken = 0
        self._unsent: dict[int, RouteKey] = {}  # the attempts that wait for the start
        self._stopping: dict[int, float] = {}  # when each stopped attempt is killed
        self._held: dict[int, Outcome | None] = {}  # these end with the processes
        self._cancelled: set[int] = set()
        self._kill_at = trio.current_time() + template.start_s_max
        self._was_killed = False
        self._fault: str | None = None  # why it was killed, if a job is to blame
        self._reader = FrameReader(protocol.FRAME_BYTES_MAX)
        self._output = bytearray()
        self._has_output = trio.Event()
        connection, keepers_end = _socket_pair()
        self._keeper = KeeperLink(connection)
        self._runner, runners_end = _socket_pair()
        with keepers_end, runners_end, memory_file("tremula-board") as file:
            file.truncate(Board.SIZE_BYTES)
            self._board = Board(file.fileno())
            template.fork([keepers_end.fileno(), runners_end.fileno(), file.fileno()])

    @property
    def takes_jobs(self) -> bool:
        return not (self._is_retired or self._stopping or self._keeper.is_ending)

    # --- requests of the pool ---

    def add(self, attempt: Attempt, route: RouteKey) -> None:
        """Run an attempt as soon as the process is ready. Hot path."""
        job_id = attempt.job.id
        self.attempts[job_id] = attempt
        if self.is_ready:
            self._begin(attempt, route)
        else:
            self._unsent[job_id] = route
        self._jobs_taken += 1
        if self._jobs_taken == self._settings.max_jobs:
            self.retire()

    def stop(self, attempt: Attempt) -> None:
        """Interrupt an attempt, and kill the processes unless it ends in time."""
        job_id = attempt.job.id
        if job_id in self._unsent:
            del self._unsent[job_id]
            self._end(job_id, None)
            return
        cleanup_s = {TIMEOUT: self._settings.grace_s, LOST: 0.0}.get(
            attempt.stop_reason or "", CLEANUP_S
        )
        kill_at = trio.current_time() + cleanup_s
        self._stopping[job_id] = kill_at
        if not self.is_shared:
            self.retire()
            if self._keeper.pid is not None:
                # The keeper continues it once it has listed the descendants to terminate, so that
                # they include no command of the job's cleanup.
                process_tree.send_signal(self._keeper.pid, signal.SIGSTOP)
                process_tree.send_signal(self._keeper.pid, protocol.STOP_SIGNAL)
            self._keeper.stop(kill_at)
        self.send(protocol.STOP, job_id)

    def retire(self, within_s: float = inf, *, is_last: bool = False) -> None:
        """Take no more jobs, and exit after the last one. The caller enforces `within_s`."""
        self._is_retired = True
        if len(self.attempts) == len(self._held):
            self.was_dismissed = True
            threads_s = 0 if self._held else min(THREADS_S_MAX, within_s / 2)
            self.send(protocol.EXIT, threads_s, is_last)
            exit_s = EXIT_S_MAX if self.is_ready else 0
            self._kill_at = min(self._kill_at, trio.current_time() + exit_s)

    def check(self, now: float) -> None:
        """Pass on leases and cancellations, and enforce the limits. Call this often."""
        self._keeper.set_lease(min(map(_safe_until, self.attempts.values()), default=inf))
        for job_id, attempt in self.attempts.items():
            if (
                attempt.has_begun
                and attempt.job.cancelling.is_set()
                and job_id not in self._cancelled
            ):
                self._cancelled.add(job_id)
                self._board.cancelled = job_id
                self.send(protocol.CANCEL, job_id)
        limit = self._settings.kill_memory
        if now >= min([self._kill_at, *self._stopping.values()]):
            self.kill()
        elif limit and self._keeper.pid is not None and resident_bytes(self._keeper.pid) > limit:
            self.kill(f"killed by SIGKILL above --kill-memory {format_size(limit)}")

    async def run(self) -> None:
        """Serve the process, and end its remaining attempts when it is gone."""
        with self._runner:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read_runner)
                nursery.start_soon(self._write_runner)
                await self._keeper.wait_ended()
                nursery.cancel_scope.cancel()
            with suppress(BlockingIOError):
                while self._receive():
                    pass
        self.started.set()
        self.ended.set()
        outcomes = {job_id: self._outcome_after_exit(job_id) for job_id in self.attempts}
        for job_id, outcome in outcomes.items():
            self.attempts.pop(job_id).end(outcome)

    # --- attempts ---

    def _begin(self, attempt: Attempt, route: RouteKey) -> None:
        job = attempt.job
        until = _safe_until(attempt)
        if until < self._keeper.lease_until:
            self._keeper.set_lease(until)
        attempt.begin()
        cluster = job.cluster_id, ancestors_of(job.cluster_id)
        start_by = until + self._keeper.to_monotonic
        self.send(
            protocol.RUN,
            route,
            job.delivery.event,
            job.attempt,
            job.fencing_token,
            *cluster,
            start_by,
        )

    def _on_ready(self, described: Sequence[object]) -> None:
        if frozenset(described) != self._template.described:
            log.warning("the jobs' definitions have changed on disk")
            self._template.is_outdated = True
            self.kill()
            return
        self.is_ready = True
        self.started.set()
        if not self.was_dismissed:
            self._kill_at = inf
        for job_id, route in self._unsent.items():
            self._begin(self.attempts[job_id], route)
        self._unsent.clear()

    def _on_done(
        self, job_id: int, wire: Any, traceparent: str | None, peak_bytes: int, is_dirty: bool
    ) -> None:
        outcome = outcome_from_wire(wire)
        self.attempts[job_id].job.traceparent = traceparent
        if peak_bytes > (self._settings.max_memory or inf) and not self._is_retired:
            log.info(
                "process %s is replaced after using %d MiB", self._keeper.pid, peak_bytes >> 20
            )
            self._is_retired = True
        if job_id in self._stopping and (is_dirty or not self.is_shared):
            self._held[job_id] = outcome
            self.retire()
        else:
            self._end(job_id, outcome)

    def _end(self, job_id: int, outcome: Outcome | None) -> None:
        attempt = self.attempts.pop(job_id)
        self._stopping.pop(job_id, None)
        self._cancelled.discard(job_id)
        if self._is_retired:
            self.retire()
        attempt.end(outcome)

    def kill(self, fault: str | None = None) -> None:
        if not self._was_killed:
            self._was_killed = True
            self._is_retired = True
            self._fault = fault
            self._keeper.stop()

    def _outcome_after_exit(self, job_id: int) -> Outcome | None:
        """Fail a job only if it is certainly at fault. The others run again, each alone."""
        job = self.attempts[job_id].job
        if job_id in self._unsent:
            return Postponed(RESTART_DELAY_MS)
        if self.is_shared:
            self._on_suspect(job_id)
        if job_id in self._held:
            return self._held[job_id]
        if job_id in self._stopping:
            was_blocked_by_another = self._board.on_loop not in (0, job_id)
            return Postponed() if was_blocked_by_another else None
        is_innocent = self._keeper.has_expired or (self._was_killed and self._fault is None)
        if is_innocent or len(self.attempts) > 1:
            return Postponed()
        reason = self._fault or process_tree.describe_status(self._keeper.status)
        log.error("the process of %r died: %s", job, reason, extra={"job_id": job_id})
        if self._settings.crash_note:
            log.warning("%r: %s", job, self._settings.crash_note, extra={"job_id": job_id})
        return Failed(f"the job's process died: {reason}")

    # --- the runner's socket ---

    def send(self, *message: object) -> None:
        """Send a message without blocking. Hot path."""
        self._output += pack(*message)
        self._flush()
        if self._output:
            self._has_output.set()

    def _flush(self) -> None:
        try:
            del self._output[: self._runner.send(self._output)]
        except BlockingIOError:
            pass
        except OSError:  # The keeper will report the runner's exit.
            self._output.clear()

    async def _write_runner(self) -> None:
        while True:
            await self._has_output.wait()
            self._has_output = trio.Event()
            while self._output:
                await trio.lowlevel.wait_writable(self._runner)
                self._flush()

    async def _read_runner(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._runner)
            if not self._receive():
                self._is_retired = True
                return

    def _receive(self) -> bool:
        """Handle the messages that have arrived. Return False after the last. Hot path."""
        try:
            data = self._runner.recv(protocol.READ_BYTES)
            for kind, *fields in self._reader.feed(data):
                if kind == protocol.DONE:
                    self._on_done(*fields)
                elif kind == protocol.READY:
                    self._on_ready(*fields)
                elif kind == protocol.SET_POLICY:
                    self.attempts[fields[0]].set_policy(Policy(*fields[1]))
                elif attempt := self.attempts.get(fields[0]):
                    attempt.report(*fields[1:])
        except ConnectionError:
            return False
        except (ValueError, TypeError, LookupError) as error:  # a job may write to any descriptor
            self.kill(f"killed after an invalid message to the supervisor: {error!r}")
            return False
        return bool(data)


def _safe_until(attempt: Attempt) -> float:
    """Return when the keeper kills an attempt. A supervisor that is running acts earlier."""
    return attempt.job.until - attempt.margin_s * 0.75


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    theirs.setblocking(True)
    return ours, theirs
