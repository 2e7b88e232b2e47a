"""The recent attempts and the counters of each handler on one node.

The history is a debugging aid, so it is kept in memory. It outlives the node's hook services and
therefore survives a reload. The replicated state of an event is in its consumer group. Rejected
effects and coalesced events are recorded here once their checkpoint is confirmed. This module does
no I/O.

A handler has a *lane* on this node while the hook service runs it here. An idle webhook has none.
"""

from collections import defaultdict, deque
from dataclasses import dataclass, replace
from typing import Any, Final

from hooks.attempts.activity import Activity
from hooks.attempts.attempt import Attempt
from hooks.attempts.metrics import HandlerMetrics
from hooks.limits import HookLimits
from tremula.events.event import ERASED_TEXT
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.values.encoding import keep_tail

IDLE_HANDLERS_MAX: Final = 200
RECENT_S: Final = 60
DONE: Final = "done"
CANCELLED: Final = "cancelled"  # stopped because its partition or the session was lost
POSTPONED: Final = "not_yet"  # the job was postponed
EFFECTS_REFUSED: Final = "effects_refused"  # it succeeded, but its effects were rejected
CONFLICT: Final = "conflict"  # what it had read was changed, so it did not count
UNKNOWN_CALL: Final = {"status": "unknown", "text": None}  # DONE does not say how a call ended


@dataclass(slots=True)
class PastAttempt:
    """A finished attempt."""

    revisions: tuple[int, ...]  # its events in order; several for a batch
    attempt: int  # starts at 1
    started_ms: int  # wall-clock time
    duration_ms: int
    outcome: str  # DONE, CANCELLED, POSTPONED, EFFECTS_REFUSED, CONFLICT, or a FailureKind
    error: str | None
    output: str  # the tail of a command's output
    function: str | None = None  # the function that ran, if the handler is a `HookGroup`
    key: str | None = None  # set if all of its events have the same key
    is_call: bool = False

    @property
    def revision(self) -> int:
        """The revision that identifies the attempt. For a batch, this is the newest event's."""
        return self.revisions[-1]

    def as_dict(self) -> dict[str, Any]:
        """Return the form used in API responses."""
        own = {name: getattr(self, name) for name in self.__slots__}
        if self.function is None:
            del own["function"]
        del own["is_call"]
        if self.is_call and self.outcome == DONE:
            own["call"] = UNKNOWN_CALL
        return {"revision": self.revision, "events": len(self.revisions), **own}


class History:
    """Keeps the most recent attempts and the counters of each handler."""

    def __init__(self, limits: HookLimits) -> None:
        self._limits = limits
        self._past: dict[str, deque[PastAttempt]] = {}
        self._coalesced: dict[str, dict[int, int]] = {}  # handler -> revision -> newer revision
        self._metrics: dict[str, HandlerMetrics] = {}
        self._activity: defaultdict[str, Activity] = defaultdict(Activity)
        self._idle: dict[str, None] = {}  # handlers without a lane, the most recent last
        self.failed_attempts = 0  # of all handlers together, without jobs
        # Recent failures, as [second, count].
        self._failures: deque[list[int]] = deque(maxlen=RECENT_S + 1)
        self.erased_to = 0  # events up to this revision may have been erased since they were read

    def metrics_of(self, handler: str) -> HandlerMetrics:
        """Return a handler's counters since the node started."""
        return self._metrics.setdefault(handler, HandlerMetrics())

    def peek_metrics(self, handler: str) -> HandlerMetrics:
        """Like `metrics_of`, but store nothing for a handler that has never had a lane."""
        return self._metrics.get(handler) or HandlerMetrics()

    def counted(self) -> list[str]:
        """Return the handlers that have counters."""
        return list(self._metrics)

    def record(
        self, attempt: Attempt, outcome: Outcome | None, started_ms: int, duration_ms: int
    ) -> None:
        """Record an attempt. An `outcome` of None means that it was stopped, not that it failed."""
        limits = self._limits
        failed = outcome if isinstance(outcome, Failed) else None
        kind = CANCELLED if outcome is None else DONE if failed is None else failed.kind.value
        if isinstance(outcome, Postponed):
            kind = POSTPONED
        if failed is not None and attempt.handler.queue is None:
            self._count_failure(started_ms + duration_ms)
        interval = self._activity[attempt.handler.name].count(started_ms, duration_ms)
        interval.failures += failed is not None
        keys = {delivery.event.key for delivery in attempt.deliveries}
        self._past_of(attempt.handler.name).append(
            PastAttempt(
                revisions=tuple([delivery.revision for delivery in attempt.deliveries]),
                attempt=attempt.number,
                started_ms=started_ms,
                duration_ms=duration_ms,
                outcome=kind,
                error=None if failed is None else keep_tail(failed.error, limits.error_bytes_max),
                output="" if outcome is None else keep_tail(outcome.output, limits.error_bytes_max),
                function=attempt.handler.function_of(attempt.delivery.topic),
                key=keys.pop() if len(keys) == 1 else None,
                is_call=attempt.delivery.is_call,
            )
        )

    def record_success(
        self,
        handler: str,
        revision: int,
        output: str,
        started_ms: int,
        duration_ms: int,
        function: str | None = None,
        key: str | None = None,
        is_call: bool = False,
    ) -> None:
        """Record that the first attempt for one event has succeeded. Hot path."""
        output = output and keep_tail(output, self._limits.error_bytes_max)
        done = PastAttempt(
            revisions=(revision,),
            attempt=1,
            started_ms=started_ms,
            duration_ms=duration_ms,
            outcome=DONE,
            error=None,
            output=output,
            function=function,
            key=key,
            is_call=is_call,
        )
        self._past_of(handler).append(done)
        self._activity[handler].count(started_ms, duration_ms)

    def activity_of(self, handler: str, wall_ms: int) -> list[dict[str, int]]:
        """Return a handler's attempts in each recent interval."""
        return self._activity[handler].recent(wall_ms) if handler in self._activity else []

    def _past_of(self, handler: str) -> deque[PastAttempt]:
        past = self._past.get(handler)
        if past is None:
            past = self._past[handler] = deque(maxlen=self._limits.history_attempts_max)
        return past

    def recent_failures(self, wall_ms: int) -> int:
        """Return how many of `failed_attempts` ended in the last RECENT_S seconds."""
        now_s = wall_ms // 1000
        return sum(count for second, count in self._failures if abs(now_s - second) <= RECENT_S)

    def _count_failure(self, wall_ms: int) -> None:
        self.failed_attempts += 1
        # Attempts end in order, but their times are rounded separately.
        if not self._failures or wall_ms // 1000 - self._failures[-1][0] not in (0, -1):
            self._failures.append([wall_ms // 1000, 0])
        self._failures[-1][1] += 1

    def record_refused(self, handler: str, revision: int, reason: str) -> None:
        """Record that the cluster rejected the effects of the latest attempt for an event."""
        self._activity[handler].count_refused()
        if attempt := self._revoke_success(handler, revision, EFFECTS_REFUSED, reason):
            self._count_failure(attempt.started_ms + attempt.duration_ms)

    def record_conflict(self, handler: str, revision: int, reason: str) -> None:
        """Record that the latest attempt for an event has conflicted."""
        self._activity[handler].count_conflict()
        self._revoke_success(handler, revision, CONFLICT, reason)

    def _revoke_success(
        self, handler: str, revision: int, outcome: str, reason: str
    ) -> PastAttempt | None:
        for attempt in reversed(self._past.get(handler, ())):
            if revision in attempt.revisions:
                if attempt.outcome != DONE:
                    return None
                attempt.outcome = outcome
                attempt.error = keep_tail(reason, self._limits.error_bytes_max)
                return attempt
        return None

    def record_coalesced(self, handler: str, revision: int, newer: int) -> None:
        """Record that an event was checkpointed without running, because `newer` replaced it."""
        known = self._coalesced.setdefault(handler, {})
        known[revision] = newer
        if len(known) > self._limits.history_coalesced_max:
            del known[next(iter(known))]

    def replaced_by(self, handler: str, revision: int) -> int | None:
        """Return the revision that replaced a coalesced event, or None if none is recorded.

        That event may itself have been replaced by one that is still in flight.
        """
        known = self._coalesced.get(handler, {})
        newer = known.get(revision)
        while newer in known:
            newer = known[newer]
        return newer

    def of(self, handler: str) -> list[PastAttempt]:
        """Return a handler's recorded attempts, newest first."""
        return list(reversed(self._past.get(handler, ())))

    def note_erasure(self, revision: int) -> None:
        """Drop all errors and output, which may quote a value that was erased up to `revision`."""
        self.erased_to = revision
        for past in self._past.values():
            for index, each in enumerate(list(past)):
                if each.output or each.error not in (None, ERASED_TEXT):
                    past[index] = replace(each, error=each.error and ERASED_TEXT, output="")

    def note_idle(self, handler: str) -> None:
        """Note that a handler has no lane now. Only the most recent such ones keep attempts."""
        self._idle.pop(handler, None)
        self._idle[handler] = None
        if len(self._idle) > IDLE_HANDLERS_MAX:
            del self._idle[oldest := next(iter(self._idle))]
            self._past.pop(oldest, None)
            self._activity.pop(oldest, None)
            self._coalesced.pop(oldest, None)

    def forget(self, handler: str) -> None:
        """Drop the history of a handler that was deleted."""
        for table in (self._past, self._coalesced, self._metrics, self._activity):
            table.pop(handler, None)

    def forget_all_but(self, handlers: set[str]) -> None:
        """Drop the history of handlers that this node no longer has."""
        for table in (self._past, self._coalesced, self._metrics, self._activity):
            for name in [name for name in table if name not in handlers]:
                del table[name]
