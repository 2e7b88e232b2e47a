"""A node's counters for each handler, kept as plain integers and read on request.

Cluster-wide counters (completed events, dead letters, floors) are replicated with the consumer
group instead.
"""

from bisect import bisect_left
from dataclasses import dataclass, field, fields
from typing import Any, Final

from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed

# Upper bounds in milliseconds; the last bucket has none. 30 s is the longest timeout by default.
DURATION_BUCKETS_MS: Final = (1, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000)


@dataclass(slots=True, kw_only=True)
class HandlerMetrics:
    """The counters of one handler on one node since the node started."""

    attempts: int = 0  # started
    succeeded: int = 0  # attempts that returned
    failures: int = 0  # attempts that raised or exited with a nonzero code
    timeouts: int = 0  # attempts stopped at their timeout
    crashes: int = 0  # attempts that crashed their process
    cancelled: int = 0  # attempts stopped because their partition or the session was lost
    retries: int = 0  # attempts after an event's first
    completed: int = 0  # events completed, as confirmed by the cluster
    skipped: int = 0  # completed events that failed without a dead letter (on_failure = "skip")
    coalesced: int = 0  # events replaced by a newer one of their key; also counted as completed
    dead_letters: int = 0  # dead-lettered events, including those with rejected effects
    effects_refused: int = 0  # events whose effects the state machine rejected
    conflicts: int = 0  # times an event had to run again because of another writer
    checkpoints: int = 0  # confirmed
    checkpoints_fenced: int = 0  # rejected because a partition had another owner
    checkpoints_refused: int = 0  # rejected for another reason, and retried
    partitions_parked: int = 0  # times a partition stopped reading because it was full
    filtered: int = 0  # events for which the handler's filter was false
    filter_failures: int = 0  # times the filter could not be evaluated
    throttled: int = 0  # times an event was held by throttle_ms
    rate_limited: int = 0  # times a start was held by a rate limit
    held_by_after: int = 0  # events held because another handler had not finished them
    breaker_opened: int = 0  # times the circuit breaker opened
    batches: int = 0  # attempts with batch_max, except for events that must run alone
    batched: int = 0  # events in those batches
    batches_split: int = 0  # failed batches whose events were retried separately
    compacted: int = 0  # revisions that retention deleted before they were read; must stay 0
    duration_ms_total: int = 0
    durations: list[int] = field(default_factory=lambda: [0] * (len(DURATION_BUCKETS_MS) + 1))

    def record(self, outcome: Outcome, duration_ms: int) -> None:
        """Count an attempt that finished or timed out."""
        self.duration_ms_total += duration_ms
        self.durations[bisect_left(DURATION_BUCKETS_MS, duration_ms)] += 1
        if not isinstance(outcome, Failed):
            self.succeeded += not isinstance(outcome, Postponed)
        elif outcome.kind is FailureKind.TIMEOUT:
            self.timeouts += 1
        elif outcome.kind is FailureKind.CRASH:
            self.crashes += 1
        else:
            self.failures += 1

    def add(self, other: HandlerMetrics) -> None:
        """Add the counts of another handler."""
        for each in fields(self):
            if each.name != "durations":
                setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))
        self.durations = [a + b for a, b in zip(self.durations, other.durations, strict=True)]

    def snapshot(self) -> dict[str, Any]:
        """Return the counters as plain values, with durations as [bound in ms or None, count]."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        bounds = (*DURATION_BUCKETS_MS, None)
        plain["durations"] = [
            [bound, count] for bound, count in zip(bounds, self.durations, strict=True)
        ]
        return plain
