"""The runner that sends attempts to a worker.

A worker is an external process that runs hooks, while the node schedules them. `begin` removes from
the events what the worker may not read, and sends a RUN message. The worker's connection calls
`finish` with the outcome.

An attempt may carry a *series* of further events, which the worker runs without waiting for the
node, and reports through `advance` and `cut`. A *suspect* is an event that may have crashed earlier
workers. It runs alone, so that another crash can be attributed to it.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.requests import request_of
from hooks.attempts.runner import OnEnd, Runner, Stop, Tasks
from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.states import KeyState
from hooks.execution.events.survivors import Survivor
from hooks.execution.scheduling.series import SERIES_EVENTS_MAX
from hooks.limits import WORKER_BUFFERED_BYTES_MAX, HookLimits
from tremula.groups.worker_session import GAVE_UP, RECALL, WAITS
from tremula.runtime.api.context import DRY_RUN_TOKEN
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.outcomes import (
    Failed,
    FailureKind,
    Outcome,
    Succeeded,
    outcome_from_wire,
)
from tremula.runtime.runner.protocol import RUN, STOP

Redact = Callable[[Delivery], Delivery | None]
"""Returns the delivery itself, a redacted copy, or None if the worker may not read it at all."""
Send = Callable[[Sequence[object], int], None]
"""Queues a message for the worker. It also gets the size of the events in it."""

_UNREADABLE: Final = Failed(
    "not delivered: the worker lacks the grant to read this event",
    kind=FailureKind.FILTER,
    final=True,
    never_blocks=True,
)
_REVEALING: Final = Failed(
    "effects would inherit the redacted trace of this event: write with context.client instead",
    final=True,
)
_WORKER_LEFT: Final = Failed("its worker has stopped: try again")


class _SentAttempt(NamedTuple):
    on_end: OnEnd
    allows_effects: bool
    attempt: Attempt
    deliveries: Sequence[Delivery]  # with those of its series


class WorkerRunner(Runner):
    """Runs attempts in one worker, which enforces their timeouts.

    Even a stopped attempt lasts until the worker reports its end, so that no other overlaps it.
    A suspect waits for the earlier attempts, and the later ones wait for it.
    """

    def __init__(self, send: Send, redact: Redact, limits: HookLimits) -> None:
        self.redact = redact
        self._send = send
        self._limits = limits
        self._calls: dict[int, _SentAttempt] = {}
        self._unsent: dict[int, _SentAttempt] = {}
        self.is_isolating = False  # the last attempt that was sent is that of a suspect
        self.has_old_process = False  # attempts wait for its `@on_shutdown`
        self.stalled: Sequence[str] = ()  # the handlers whose code the worker cannot run
        self.survivors: dict[int, Survivor] = {}  # those whose end it has not reported, by id
        self._survivors_bytes = 0
        self._last_id = 0
        self._is_draining = False

    def begin(self, attempt: Attempt, tasks: Tasks, on_end: OnEnd) -> Stop:
        """Redact an attempt's events and queue it. Return a function that stops it. Hot path."""
        following = []
        if attempt.series is not None:
            following = [delivery for delivery, *_ in attempt.series.following]
            if any(self.redact(each) is not each for each in (attempt.delivery, *following)):
                attempt = attempt.series.cut()
                following = []
        shown = tuple(filter(None, map(self.redact, attempt.deliveries)))
        allows_effects = True
        if shown != attempt.deliveries:
            if len(shown) < len(attempt.deliveries):
                return tasks.start(_fail_unreadable, attempt, on_end)
            allows_effects = not _hides_trace(attempt.delivery, shown[-1])
            attempt = replace(attempt, deliveries=shown, traceparent=None)
        self._last_id = call_id = self._last_id + 1
        self._unsent[call_id] = _SentAttempt(on_end, allows_effects, attempt, (*shown, *following))
        self._send_calls()
        return partial(self._stop, call_id)

    def _send_calls(self) -> None:
        """Send the queued attempts in order, but none beside a suspect. Hot path."""
        while self._unsent:
            call_id, call = next(iter(self._unsent.items()))
            if self._calls and (self.is_isolating or call.attempt.is_suspect):
                return
            self._calls[call_id] = self._unsent.pop(call_id)
            self.is_isolating = call.attempt.is_suspect
            size_bytes = sum([each.event.size_bytes for each in call.deliveries])
            self._send((RUN, call_id, request_of(call.attempt)), size_bytes)

    def awaits_shutdown(self, handler: HandlerDefinition) -> bool:
        return self.has_old_process

    def is_stalled(self, handler: HandlerDefinition) -> bool:
        return handler.name in self.stalled or self.has_suspect()

    def has_suspect(self) -> bool:
        return bool(self._unsent or (self.is_isolating and self._calls))

    def recall(self, handler: HandlerDefinition) -> None:
        """A suspect stays, or it would hold up the next worker too."""
        for call_id, call in list(self._unsent.items()):
            if call.attempt.handler.name == handler.name and not call.attempt.is_suspect:
                self._stop(call_id)
        if not self.is_silent:
            self._send((RECALL, handler.name), 0)

    def report_wait(self, attempt: Attempt, next_number: int, reason: str, delay_ms: int) -> None:
        event = attempt.handler.name, attempt.delivery.revision, attempt.token
        self._send((WAITS, *event, next_number, reason, delay_ms), 0)

    def expect(self, handler: str, revision: int, token: int, attempt: int, state: str) -> Survivor:
        """Add the next of the attempts that the worker has listed when it attached."""
        call_id = -1 - len(self.survivors)
        stop = partial(self._send, (STOP, call_id), 0) if state == "running" else None
        wait = KeyState(state) if state in (KeyState.RETRY, KeyState.SNOOZE) else None
        self.survivors[call_id] = Survivor(handler, revision, token, stop, attempt, wait)
        return self.survivors[call_id]

    def _end_survivor(self, survivor: Survivor, outcome: Outcome | None) -> None:
        if isinstance(outcome, Succeeded) and not survivor.is_discarded:
            self._survivors_bytes += sum(effect.size_bytes for effect in outcome.effects)
        survivor.end(outcome if self._survivors_bytes <= WORKER_BUFFERED_BYTES_MAX else None)

    def running(self) -> dict[str, list[int]]:
        """Return the revisions that the worker may be running, by handler."""
        found: dict[str, set[int]] = {}
        for call in self._calls.values():
            if call.attempt.token == DRY_RUN_TOKEN:
                continue
            revisions = found.setdefault(call.attempt.handler.name, set())
            revisions.update(each.revision for each in call.deliveries)
        return {name: sorted(revisions) for name, revisions in found.items()}

    async def execute(self, attempt: Attempt) -> Outcome:
        """Run the attempt of a back-test."""
        if self._is_draining:
            return _WORKER_LEFT
        sender, outcomes = trio.open_memory_channel[Outcome | None](1)
        async with trio.open_nursery() as nursery:
            stop = self.begin(attempt, Tasks(nursery), sender.send_nowait)
            try:
                outcome = await outcomes.receive()
            finally:
                stop()
        return outcome or _WORKER_LEFT

    def finish(self, call_id: int, wire: Any, output: str) -> None:
        """End an attempt with the outcome that the worker has reported. Hot path."""
        if (call := self._calls.pop(call_id, None)) is None:
            if call_id in self.survivors:
                self._end_survivor(self.survivors.pop(call_id), self._checked(wire, output))
            return
        outcome = self._checked(wire, output)
        if not call.allows_effects and isinstance(outcome, Succeeded) and outcome.effects:
            outcome = _REVEALING
        call.on_end(outcome)
        self._send_calls()

    def advance(self, call_id: int, wires: Sequence[Any], output: str) -> None:
        """End attempts of a series that goes on. `output` belongs to the first. Hot path."""
        call = self._calls.get(call_id)
        if call is not None and call.attempt.series is not None and wires:
            others = map(self._checked, wires[1:SERIES_EVENTS_MAX])
            call.attempt.series.advance([self._checked(wires[0], output), *others])

    def cut(self, call_id: int) -> None:
        """Take back the events that a series has not started."""
        call = self._calls.get(call_id)
        if call is not None and call.attempt.series is not None:
            call.attempt.series.cut()

    def report_given_up(self, handler: str, revision: int, error: str, fate: str) -> None:
        """Notify the worker that an event has failed for good, so that it can log that.

        It would otherwise not learn of refused effects or of the errors of a filter.
        """
        self._send((GAVE_UP, handler, revision, error, fate), len(error))

    def _checked(self, wire: Any, output: str = "") -> Outcome | None:
        try:
            outcome = outcome_from_wire(wire, output[-self._limits.output_shown_bytes_max :])
            return outcome and within_limits(outcome, self._limits)
        except TypeError, ValueError, LookupError:
            return Failed("the worker has reported an invalid outcome")

    def withdraw_unsent(self) -> None:
        """End the attempts that wait for their turn, without an outcome."""
        self._is_draining = True
        while self._unsent:
            _, call = self._unsent.popitem()
            call.on_end(None)

    def abandon_all(self) -> None:
        """End all attempts without an outcome, because the worker no longer runs them."""
        self.withdraw_unsent()
        for call_id in (*self._calls, *self.survivors):
            self.finish(call_id, None, "")

    def _stop(self, call_id: int) -> None:
        if call_id in self._calls:
            self._send((STOP, call_id), 0)
        elif call_id in self._unsent:
            self._unsent.pop(call_id).on_end(None)


async def _fail_unreadable(attempt: Attempt) -> Outcome:
    """Fail an attempt that may not be sent, such as a replay of another team's event."""
    return _UNREADABLE


def _hides_trace(original: Delivery, shown: Delivery) -> bool:
    event = original.event
    has_trace = isinstance(event.correlation_id, str) or event.traceparent is not None
    return has_trace and shown != original
