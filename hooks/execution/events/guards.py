"""Keep expired calls and cancelled timers from taking effect (docs/adr/0098-calls-and-timers.md).

A *call* (`client.call`) and a fired *timer* are events that are addressed to one handler. A call
can expire, and a timer can be cancelled or replaced, while its event waits or runs.

So each has a *guard*: a row in the cluster, without which nothing of its outcome commits. The state
machine enforces that. The service only avoids running a function whose outcome would be discarded.

The reader of the log attaches a `Guard` to each such event. Before an attempt, `is_current` checks
that the row still exists. After a success, `protect` adds an operation to the handler's *effects*
(the writes that it returns). If the row is gone, that operation makes the cluster discard them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from hooks.configuration.definition import HandlerDefinition
from hooks.ports import ClusterPort
from hooks.replicated import callable_hooks
from pubsub.group_state import call_table, timer_table
from tremula.effects import Effect
from tremula.events import calls
from tremula.events.addressing import CALLED, fired_revision
from tremula.events.event import CarrierData, Event
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import JSON_TYPE
from tremula.runtime.calls.outcomes import Failed, FailureKind
from tremula.values.read_sets import CHECK

_NO_RESULT: Final = (calls.RETURNED, b"null", JSON_TYPE)


@dataclass(slots=True)
class Guard:
    """The call or timer behind an event."""

    port: ClusterPort
    revision: int
    is_call: bool
    deadline_ms: int = INTEGER_MAX  # on this node's monotonic clock: the call has expired by then

    @classmethod
    def of(cls, port: ClusterPort, notice: Event) -> Guard | None:
        """Return the guard of an addressed event, if it has one."""
        if notice.topic == CALLED:
            return cls.of_call(port, notice)
        fired = fired_revision(notice)
        return None if fired is None else cls(port, fired, is_call=False)

    @classmethod
    def of_call(cls, port: ClusterPort, call: Event) -> Guard:
        deadline_ms = port.monotonic_ms() + call.data[CarrierData.TIMEOUT_MS]
        return cls(port, call.revision, is_call=True, deadline_ms=deadline_ms)

    def is_current(self) -> bool:
        """Return whether its outcome may still commit, as far as this node knows. Hot path."""
        port = self.port
        if not self.is_call:
            return timer_table.group_of_fired(port.connection, self.revision) is not None
        found = call_table.find_waiting(port.connection, self.revision)
        if found is None:
            return False
        _, due_ms, _ = found
        now_ms = port.monotonic_ms()
        # The call may have waited in the log before it was read.
        self.deadline_ms = min(self.deadline_ms, now_ms + due_ms - port.steady_ms)
        return now_ms < self.deadline_ms

    def check_policy(self, definition: HandlerDefinition, topic: str) -> Failed | None:
        """Fail a call or timer that the handler cannot take, because a deploy has changed it."""
        if self.is_call:
            problem = callable_hooks.call_problem(definition, topic)
            return None if problem is None else refusal(problem)
        return _check_timer(definition, topic)

    def protect(self, effects: Sequence[Effect]) -> tuple[Effect, ...]:
        """Return the effects, with the operation that finishes this call or timer.

        The order is: the read set, that operation, and then the writes, which may set the same
        timer again. A call's result arrives as the last effect, and moves into that operation.
        """
        reads = effects[:1] if effects and effects[0].name == CHECK else ()
        writes = effects[len(reads) :]
        if not self.is_call:
            return (*reads, Effect(calls.FINISH_TIMER, (self.revision,)), *writes)
        result: Sequence[object] = _NO_RESULT
        if writes and writes[-1].name == calls.FINISH_CALL:
            result = writes[-1].arguments[1:]
            writes = writes[:-1]
        return (*reads, Effect(calls.FINISH_CALL, (self.revision, *result)), *writes)


def has_ended(port: ClusterPort, event: Event) -> bool:
    """Return whether an event is a call that the cluster has ended, so that it can never commit."""
    return event.topic == CALLED and not call_table.find_waiting(port.connection, event.revision)


def refusal(reason: str) -> Failed:
    """Return a failure that is not retried, and does not block the event's key."""
    return Failed(reason, kind=FailureKind.FILTER, final=True, never_blocks=True)


FILTERED: Final = refusal("the filter of the handler excludes this call")


def check_timers(definition: HandlerDefinition, effects: Sequence[Effect]) -> Failed | None:
    """Fail an attempt that sets a timer which its handler could not get. Hot path."""
    for effect in effects:
        is_timer = effect.name == calls.SET_TIMER and effect.arguments
        if is_timer and (failure := _check_timer(definition, str(effect.arguments[0]))):
            return failure
    return None


def _check_timer(definition: HandlerDefinition, topic: str) -> Failed | None:
    problem = callable_hooks.timer_problem(definition, topic)
    if problem is None:
        return None
    return refusal(f'a timer goes to the handler that sets it, "{definition.name}", but {problem}')
