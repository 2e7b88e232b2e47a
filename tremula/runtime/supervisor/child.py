"""The supervisor's side of one runner and its keeper.

A *runner* is a process for user code, and its parent, the *keeper*, kills it and its descendants on
request or when a lease ends. A pool gives calls (attempts of hooks or jobs) to a `Child`, which
sends them over a socket, enforces their timeouts in `check`, and reports the `Fate` of each. The
*board* is memory that it shares with the runner. A runner can be:

    shared       it runs several calls at a time
    tainted      sync code was interrupted there, so it begins no more calls
    retired      it takes no more calls, and is dismissed after the last one
    dismissed    it was asked to exit
    doomed       it must be killed, but lives on while a job with only one attempt runs there

A retry must not overlap with code of the previous attempt. So a call that was stopped or has
crashed ends only when the keeper reports that no process is left; until then its outcome is *held*.
The exception is a call in a shared process that obeys the stop, and leaves nothing running. A call
is *stuck* if all that remains of it is a thread that cannot be stopped.
"""

import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final

import trio

from tremula.jobs.definition import Policy
from tremula.runtime.calls.logs import format_line, log
from tremula.runtime.calls.outcomes import (
    Failed,
    FailureKind,
    Outcome,
    Postponed,
    outcome_from_wire,
)
from tremula.runtime.calls.series import SERIES_AGE_MS_MAX
from tremula.runtime.processes import process_tree
from tremula.runtime.processes.frames import FrameReader, pack
from tremula.runtime.processes.resources import resident_bytes
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import RouteKey
from tremula.runtime.runner.signals import STOP_SIGNAL
from tremula.runtime.supervisor.call import CLEANUP_S, Fate, SupervisedCall
from tremula.runtime.supervisor.settings import ProcessLimits
from tremula.runtime.supervisor.template import Template
from tremula.runtime.tasks import span_relay
from tremula.values.hazards import Hazard
from tremula.values.units import format_size

_CALL_IDS: Final = count(1)
BLOCKED_LOOP_S_MAX: Final = 30.0
"""How long a kill waits for jobs with one attempt while stopped code blocks their event loop."""
TAINTED: Final = (
    "a sync function was interrupted, or stopped code runs on. Calls that still run there can"
    " commit its half of a transaction, unless it rolls back in `finally`"
)
OVERLAP_ADVICE: Final = "declare @on_shutdown(overlap=True), unless it saves what @on_startup loads"
_SPARED_NOTE: Final = "a neighbour was stopped, so this process is killed after this job\n"


class Observer:
    """The supervisor's view of its processes. A node overrides what a worker does here."""

    def on_refusal(self, reason: str) -> None:
        """Report why a new process could not import the code."""
        log.error("a new process cannot load the code: %s", reason)

    def on_failed_start(self, allowed_s: float) -> None:
        log.error(
            "a process did not start; see above, or look for an import or an @on_startup function"
            " that takes more than %.0f s",
            allowed_s,
        )

    def on_death(self, child: Child) -> None:
        """Report a process that has died, or was killed because of an attempt."""
        if child.is_ready and (child.is_shared or not child.calls):  # or its attempt says so
            status = process_tree.describe_status(child.keeper.status)
            log.warning("a process with %d attempts has ended: %s", len(child.calls), status)

    def on_taint(self, child: Child) -> None:
        """A shared process will be replaced, and its globals with it."""
        log.warning("process %s is replaced, because %s", child.keeper.pid, TAINTED)

    def on_shutdown_wait(self, callbacks: str) -> None:
        """Report that no hook can start until a tainted process has run these callbacks."""
        log.warning("hooks wait until the old process has run %s: %s", callbacks, OVERLAP_ADVICE)

    def on_log(self, level: str, message: str, fields: dict[str, object]) -> None:
        """Take a line of `context.log` that a runner has left to its supervisor to write."""


class Child:
    """A runner, from the moment that a pool takes it until all of its processes are gone."""

    def __init__(
        self,
        template: Template,
        limits: ProcessLimits,
        observer: Observer,
        on_end: Callable[[Child, SupervisedCall, Outcome | None, Fate], None],
    ) -> None:
        self.template = template
        self.is_shared = False  # it runs several calls concurrently
        self.is_ready = False
        self.startup_errors: Mapping[str, str] = {}  # by callback; it keeps retrying them
        self.before_successor: Sequence[str] = ()  # callbacks, which may save what that loads
        self.predecessor: Child | None = None  # it may still hold a port or a lock of the code
        self.started = trio.Event()  # it is ready, or has failed
        self.ended = trio.Event()
        self.was_dismissed = False  # it was asked to exit
        self.is_doomed = False
        self.was_killed = False
        self.calls: dict[int, SupervisedCall] = {}  # they are sent once it is ready
        self._limits = limits
        self._observer = observer
        self._on_end = on_end
        self._is_retired = False
        self._jobs_taken = 0
        self._stopping: dict[int, float] = {}  # when each stopped call is killed
        self._stops_sent = 0
        self._held: dict[int, Outcome | None] = {}  # these end with the processes
        self._stuck: set[int] = set()  # it is killed for these once the others have ended
        self._kill_at = trio.current_time() + template.start_s_max
        self._loop_free_at = inf  # the last check at which no stopped call held an event loop
        self._fault: str | None = None  # why it was killed, if a call is to blame
        self._reader = FrameReader(limits.frame_bytes_max or protocol.FRAME_BYTES_MAX)
        self._output = bytearray(pack(protocol.START))
        self._has_output = trio.Event()
        self._has_output.set()
        self._process = template.take_process()
        self._runner = self._process.socket
        self._board = self._process.board
        self.keeper = self._process.keeper

    @property
    def is_tainted(self) -> bool:
        """Whether the runner must begin no more calls, usually after interrupted sync code."""
        return bool(self._board.is_tainted)

    @property
    def is_ending(self) -> bool:
        return self._is_retired or self.keeper.is_ending or self.is_tainted

    @property
    def takes_calls(self) -> bool:
        return not (self._stopping or self._stuck or self.is_ending)

    @property
    def is_idle(self) -> bool:
        return not (self.calls or self.is_ending)

    @property
    def needs_checks(self) -> bool:
        has_deadline = min(self._kill_at, self.keeper.lease_until) < inf
        return bool(self.calls or self.is_doomed or has_deadline or self._limits.kill_memory)

    # --- requests of the pool ---

    def can_queue(self, call: SupervisedCall) -> bool:
        """Return whether a call that must run alone may wait for the current one."""
        return False

    def add(self, call: SupervisedCall) -> None:
        """Run a call as soon as the process is ready. Hot path."""
        call.id = next(_CALL_IDS)
        self.calls[call.id] = call
        if not (self.is_ready and self.is_shared):
            call.cut()
        if self.is_ready:
            self._begin(call)
        if call.job_id is not None:
            self._jobs_taken += 1
            if self._jobs_taken == self._limits.max_jobs:
                self.retire()

    def take_back(self) -> None:
        """Return the call of a process that is not ready, so that the pool places it again."""
        (call,) = self.calls.values()
        self._jobs_taken -= 1
        self._end(call, None, Fate.TAKEN_BACK)

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        """Interrupt a call, and kill the processes unless it ends in time."""
        if not self.is_ready:
            return self._end(call, None)
        kill_at = trio.current_time() + kill_after_s
        self._stopping[call.id] = min(kill_at, self._stopping.get(call.id, inf))
        if call.is_stopped:
            call.is_overdue = False  # its caller no longer wants an outcome
            return
        call.is_stopped = True
        if not self.is_shared:
            self.retire()
            self._board.overdue = call.id if call.is_overdue else 0
            self._board.stopped = call.id
            if self.keeper.pid is not None:
                # The keeper continues it once it has listed the descendants to terminate, so that
                # they include no command of the function's cleanup.
                process_tree.send_signal(self.keeper.pid, signal.SIGSTOP)
                process_tree.send_signal(self.keeper.pid, STOP_SIGNAL)
            self.keeper.stop(kill_at)
        self._stops_sent += 1
        call.stop_number = self._stops_sent
        self.send(protocol.STOP, call.id, call.is_overdue)

    def retire(self, within_s: float = inf) -> None:
        """Take no more calls, and exit after the last one. The caller enforces `within_s`."""
        self._is_retired = True
        if len(self.calls) == len(self._held) and not self.is_doomed:
            self.was_dismissed = True
            threads_s = 0 if self._held else min(self._limits.threads_s_max, within_s / 2)
            self.send(protocol.EXIT, threads_s)
            exit_s = self._limits.exit_s_max if self.is_ready else 0
            self._kill_at = min(self._kill_at, trio.current_time() + exit_s)

    def doom(self) -> None:
        """Kill it as soon as that restarts no job or step that has only one attempt."""
        if self.is_doomed:
            return
        self.is_doomed = True
        if self.is_shared and any(each.job_id is not None for each in self.calls.values()):
            self._board.is_tainted = True  # by the next check, all that has begun is reported
            for call in self.calls.values():
                if self._is_awaited(call, trio.current_time()):
                    call.report(_SPARED_NOTE, None)
        else:
            self.kill()

    def kill(self, fault: str | None = None) -> None:
        if not self.was_killed:
            self.was_killed = True
            self._is_retired = True
            self._fault = fault
            self.keeper.stop()

    def check(self, now: float) -> None:
        """Renew the keeper's lease, stop overdue calls, and kill the runner if that is due.

        The pool calls this at short intervals.
        """
        if self._board.on_loop not in self._stopping or not self.is_doomed:
            self._loop_free_at = now
        is_spared = any(self._is_awaited(each, now) for each in self.calls.values())
        # The lease of a cancelled job ends early, but no other worker will run it.
        others = [each for each in self.calls.values() if not each.may_linger]
        leased = (each for each in others if not (is_spared and each.is_cancelled))
        self.keeper.set_lease(min((each.safe_until() for each in leased), default=inf))
        for call in self.calls.values() if self.is_ready else ():
            if now >= call.deadline and not call.is_stopped:
                call.is_overdue = True
                grace_s = self._limits.grace_s
                self.stop(call, min(grace_s, CLEANUP_S) if self.is_async(call) else grace_s)
        limit = self._limits.kill_memory
        are_all_stuck = self._stuck and self._stuck >= self.calls.keys() and not self.was_dismissed
        late = [self.calls[each] for each, kill_at in self._stopping.items() if now >= kill_at]
        is_urgent = now >= self._kill_at or any(each.is_handed_over for each in late)
        if are_all_stuck or is_urgent or (self.is_doomed and not is_spared):
            self.kill()
        elif late and others and all(each.may_linger for each in late):
            self.retire()
        elif late and not self.is_doomed:
            self.doom()
        elif limit and self.keeper.pid is not None and resident_bytes(self.keeper.pid) > limit:
            self.kill(f"killed by SIGKILL above --kill-memory {format_size(limit)}")

    def _is_awaited(self, call: SupervisedCall, now: float) -> bool:
        """Return whether a kill must wait for this call, which has only one attempt."""
        if not call.must_finish or call.is_cancelled or self._is_starved(call, now):
            return False
        has_ended = call.id in self._held or call.id in self._stuck
        return not has_ended and now < self._stopping.get(call.id, inf)

    def _is_starved(self, call: SupervisedCall, now: float) -> bool:
        """Return whether a job with one attempt must fail, because it cannot finish or restart."""
        is_blocked = self.is_doomed and now > self._loop_free_at + BLOCKED_LOOP_S_MAX
        return is_blocked and call.must_finish and self.is_async(call)

    def _cancel(self, call_id: int) -> None:
        if (call := self.calls.get(call_id)) is not None:
            call.is_cancelled = True
            self._board.cancelled = call.id
            self.send(protocol.CANCEL, call.id, call.cancels_task)

    async def run(self) -> None:
        """Serve the process until it is gone. Then call `end_calls`."""
        with self._runner:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._process.release_ends)
                nursery.start_soon(self._process.expect_fork, self.template.start_s_max)
                nursery.start_soon(self._read_runner)
                nursery.start_soon(self._write_runner)
                await self.keeper.wait_ended()
                nursery.cancel_scope.cancel()
            with suppress(BlockingIOError):
                while self._receive():
                    pass
        self.started.set()

    def end_calls(self) -> None:
        """Report the fate of each call after the process has ended. Only certain culprits fail."""
        self.ended.set()
        culprits = {each.id for each in self.calls.values() if self._is_at_fault(each)}
        for call in list(self.calls.values()):
            outcome = None
            if not self.is_ready:
                fate = Fate.NOT_STARTED
            elif call.id in culprits:
                fate = Fate.AT_FAULT
                outcome = self._outcome_of_culprit(call)
            elif self.keeper.has_expired:
                fate = Fate.EXPIRED
            else:
                fate = Fate.INNOCENT if culprits else Fate.SUSPECTED
            call.cut()
            self._on_end(self, call, outcome, fate)

    # --- calls ---

    def loop_step(self, loop: str) -> int | None:
        """Return the number of the last step on an event loop, if an attempt has or awaits it.

        Other code can block that loop too, such as a task that an attempt has started.
        """
        activity = self._board.activity_of(loop)
        return int(activity.steps) if activity.is_occupied or activity.is_awaited else None

    def hooks_on(self, loop: str) -> set[str]:
        """Return the handlers that have a call on an event loop."""
        plans = self.template.plan_by_route
        return {
            call.request.handler
            for call in self.calls.values()
            if (plan := plans.get(self._route_of(call))) and plan.loop == loop
        }

    def is_async(self, call: SupervisedCall) -> bool:
        return self._route_of(call) in self.template.async_routes

    def _route_of(self, call: SupervisedCall) -> RouteKey:
        route = call.request.route
        if route in self.template.dispatch.groups:
            topic = call.request.deliveries[-1][1]
            return self.template.dispatch.route_of(route, topic)
        return route

    def _begin(self, call: SupervisedCall) -> None:
        """Send a call to the runner, and start its timeout. Hot path."""
        until = call.safe_until()
        if until < self.keeper.lease_until:
            self.keeper.set_lease(until)
        self._set_deadline(call)
        call.on_begin()
        call.must_finish = False
        request = call.request
        if request.runs_once and not self.is_shared:  # without neighbours, it needs no report
            request = request._replace(runs_once=False)
        start_by = min(until, self._start_by(call)) + self.keeper.to_monotonic
        self.send(protocol.RUN, call.id, request, not self.is_shared, start_by)
        if call.cancel_signal is not None:
            call.cancel_signal.on_set(partial(self._cancel, call.id))

    def _start_by(self, call: SupervisedCall) -> float:
        return inf

    def _set_deadline(self, call: SupervisedCall) -> None:
        if call.request.timeout_ms is not None:
            call.deadline = trio.current_time() + call.request.timeout_ms / 1000
            if self.is_async(call):  # its event loop cancels it first
                call.deadline += self._limits.grace_s
            if call.request.following:  # another attempt may start before we hear of it
                call.deadline += SERIES_AGE_MS_MAX / 1000

    def _on_next(self, call_id: int, successes: Sequence[Any]) -> None:
        """Move on to a later attempt of a series (several events in one request). Hot path."""
        call = self.calls[call_id]
        call.advance(successes)
        call.is_overdue = False  # if it was stopped, that was for an earlier attempt
        self._set_deadline(call)

    def _on_cut(self, call_id: int) -> None:
        call = self.calls[call_id]
        call.cut()
        self._set_deadline(call)

    def _on_ready(self, errors: Mapping[str, str], before_successor: Sequence[str]) -> None:
        """Handle READY, and send the waiting calls.

        A process that starts beside its predecessor is killed if it has new start-up errors.
        """
        self.before_successor = before_successor
        self.startup_errors = errors
        if self.is_ready or self.was_killed:
            return
        if self.predecessor is not None:
            if errors.keys() - self.predecessor.startup_errors.keys():
                return self.kill()
            self.predecessor = None
        self.is_ready = True
        self.started.set()
        if not self.was_dismissed:
            self._kill_at = inf
        for call in self.calls.values():
            self._begin(call)

    def _on_done(
        self,
        call_id: int,
        wire: Any,
        traceparent: str | None,
        peak_bytes: int,
        has_left_code: bool,
        was_interrupted: bool,
    ) -> None:
        """End a call, or hold its outcome. `has_left_code`: some of it still runs. Hot path."""
        call = self.calls[call_id]
        call.traceparent = traceparent
        call.was_interrupted = was_interrupted
        outcome = outcome_from_wire(wire, call.output)
        if outcome is None:
            outcome = _timed_out(call, f"cancelled at its timeout of {call.request.timeout_ms} ms")
        if peak_bytes > (self._limits.max_memory or inf) and not self._is_retired:
            log.info("process %s is replaced after using %d MiB", self.keeper.pid, peak_bytes >> 20)
            self._is_retired = True
        if call.is_stopped and (has_left_code or call_id in self._stuck or not self.is_shared):
            self._held[call_id] = outcome
            self.retire()
        elif call_id in self._stuck and not isinstance(outcome, Postponed):
            self._held[call_id] = outcome
            call.deadline = inf  # or its neighbours would be killed
        else:
            self._end(call, outcome)

    def _end(
        self, call: SupervisedCall, outcome: Outcome | None, fate: Fate = Fate.RETURNED
    ) -> None:
        del self.calls[call.id]
        self._stopping.pop(call.id, None)
        self._stuck.discard(call.id)
        if self._is_retired:
            self.retire()
        self._on_end(self, call, outcome, fate)

    def _is_at_fault(self, call: SupervisedCall) -> bool:
        """Return whether a call has certainly caused the end of the process."""
        if call.request.following and call.id not in self._held:
            return False  # a later attempt of its series may have been running
        if self._stuck.issuperset(self.calls) or self._is_starved(call, trio.current_time()):
            return True
        is_alone = len(self.calls) == 1
        if not call.is_stopped:
            was_our_doing = self.keeper.has_expired or (self.was_killed and self._fault is None)
            return is_alone and not was_our_doing
        if is_alone or call.must_finish or call.id in self._held or self._board.on_loop == call.id:
            return True
        # It has ignored its stop. That is its fault, unless another call kept the stop from
        # arriving.
        was_loop_blocked = self._board.on_loop and self.is_async(call)
        was_gil_held = self._board.stops_read < call.stop_number
        return not (was_loop_blocked or was_gil_held)

    def _outcome_of_culprit(self, call: SupervisedCall) -> Outcome | None:
        if call.id in self._held:
            return self._held[call.id]
        if call.is_stopped:
            return _timed_out(call, "killed at its timeout: it did not return")
        if call.id in self._stuck:
            return Postponed(output=call.output)
        if self._is_starved(call, trio.current_time()):
            return Failed("killed, because a neighbour blocked the event loop", output=call.output)
        process = "the job's process" if call.request.route[0] else "the handler host"
        reason = self._fault or process_tree.describe_status(self.keeper.status)
        return Failed(f"{process} died: {reason}", kind=FailureKind.CRASH, output=call.output)

    # --- the runner's socket ---

    def send(self, *message: object) -> None:
        """Send a message without blocking. Several calls get theirs in groups. Hot path."""
        self._output += pack(*message)
        if not self.is_shared and len(self.calls) <= 1:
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
            self._flush()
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
                elif kind == protocol.NEXT:
                    self._on_next(*fields)
                elif kind == protocol.READ:
                    self._on_read(*fields)
                else:
                    self._on_message(kind, *fields)
            if self._output:  # attempts wait for these values
                self._flush()
        except ConnectionError:
            return False
        except (ValueError, TypeError, LookupError) as error:  # a job may write to any descriptor
            self.kill(f"killed after an invalid message to the supervisor: {error!r}")
            return False
        return bool(data)

    def _on_read(self, call_id: int, read_id: int, keys: Sequence[str], is_local: bool) -> None:
        done = partial(self.send, protocol.VALUES, read_id)
        call = self.calls.get(call_id)  # a thread may outlast its attempt
        return done(None) if call is None else call.read_keys(keys, is_local, done)

    def _on_message(self, kind: int, *fields: Any) -> None:
        if kind == protocol.READY:
            self._on_ready(*fields)
        elif kind == protocol.REFUSED:
            self._observer.on_refusal(*fields)
        elif kind in (protocol.LOADING, protocol.LOADED):
            if not (self.is_ready or self.was_dismissed):
                self._kill_at = trio.current_time() + self.template.start_s_max
        elif kind == protocol.LOG:
            call_id, level, message, values = fields
            self._observer.on_log(level, message, values)
            self._on_message(protocol.REPORT, call_id, format_line(message, values), None)
        elif kind == protocol.CUT:
            self._on_cut(*fields)
        elif kind == protocol.STUCK:
            self._stuck.add(self.calls[fields[0]].id)
        elif kind == protocol.ONCE:
            self.calls[fields[0]].must_finish = True
        elif kind == protocol.SET_POLICY:
            self.calls[fields[0]].set_policy(Policy(*fields[1]))
        elif kind == protocol.SPAN:
            span_relay.export(span_relay.EndedSpan(*fields[0]))
        elif kind == protocol.HAZARD:
            if call := self.calls.get(fields[0]):  # a thread may outlast its attempt
                call.on_hazard(Hazard(*fields[1]))
        elif call := self.calls.get(fields[0]):
            call.report(*fields[1:])


def _timed_out(call: SupervisedCall, error: str) -> Failed | None:
    """Return the outcome of a stopped call: none, unless it has exceeded its request's timeout."""
    if call.is_overdue and call.request.timeout_ms is not None:
        return Failed(error, kind=FailureKind.TIMEOUT, output=call.output)
    return None
