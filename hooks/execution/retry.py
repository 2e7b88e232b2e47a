"""Decide whether and when to retry a failed attempt.

This is pure code: randomness is passed in as an argument.
"""

from collections.abc import Callable
from typing import Final

from hooks.configuration.backoff_settings import BackoffSettings
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.terms import OnFailure
from hooks.configuration.type_settings import TypeSettings
from hooks.execution import key_hooks
from hooks.execution.partition import Item
from hooks.limits import HookLimits
from tremula.jobs.backoff import DEFAULT_DELAYS_MS
from tremula.runtime.calls.outcomes import Failed

JITTER: Final = 0.1
"""Explicitly configured delays are lengthened by up to this fraction."""
_CONTENT_STATUSES: Final = (400, 409, 413, 415, 422)


def delay_ms(settings: TypeSettings | None, attempt: int, random: float, limits: HookLimits) -> int:
    """Return a handler's delay after the failed `attempt` (from 1)."""
    if isinstance(settings, BackoffSettings):
        pauses = settings.retry_pauses
        if settings.backoff_max_ms is not None:
            first_ms = (pauses or DEFAULT_DELAYS_MS)[0]
            return _doubled_ms(first_ms, settings.backoff_max_ms, attempt, random)
        if pauses:
            listed_ms = pauses[min(attempt, len(pauses)) - 1]
            return listed_ms + int(listed_ms * random * JITTER)
    return backoff_ms(attempt, random, limits)


def backoff_ms(attempt: int, random: float, limits: HookLimits) -> int:
    """Return the delay of a handler without a backoff of its own."""
    return _doubled_ms(limits.backoff_first_ms, limits.backoff_ms_max, attempt, random)


def _doubled_ms(first_ms: int, max_ms: int, attempt: int, random: float) -> int:
    """Return a delay of capped exponential backoff.

    `random` is in [0, 1). Half of the delay is random, to spread a burst of failures. The other
    half is fixed, because full jitter could return 0 and retry immediately.
    """
    doublings = min(attempt - 1, 32)
    ceiling = min(first_ms << doublings, max_ms)
    return ceiling // 2 + int(random * (ceiling - ceiling // 2 + 1))


def is_last(attempt: int, retry_count: int) -> bool:
    """Return whether `attempt` (from 1) was the last of one attempt plus `retry_count` retries."""
    return attempt > retry_count


def blames_event(failure: Failed) -> bool:
    """Return whether a webhook's receiver is up, and has objected to the content of a request."""
    details, _ = failure.exchange or ({}, None)
    return details.get("status") in _CONTENT_STATUSES


class RetryTimes:
    """How long the events of a handler with `retry_for` have been failing."""

    def __init__(self) -> None:
        # By the cluster's record, which includes earlier owners of the partition.
        self.recorded_age_ms: Callable[[int], int | None] = lambda revision: 0
        self.unrecorded: dict[int, None] = {}  # the revisions to report to the cluster

    def on_failure(self, item: Item, now_ms: int) -> int:
        """Return the time since an event's first failure."""
        if item.first_failure_ms is None:
            item.first_failure_ms = now_ms
        recorded_ms = self.recorded_age_ms(item.revision)
        if recorded_ms is None:
            self.unrecorded[item.revision] = None
        return max(now_ms - item.first_failure_ms, recorded_ms or 0)


def gives_up(
    item: Item, outcome: Failed, definition: HandlerDefinition, times: RetryTimes, now_ms: int
) -> bool:
    """Return whether the attempt that has just failed was the event's last."""
    if definition.keys is not None:  # the cluster retries its keys, but only with its own delays
        return outcome.retry_in_ms is None
    if definition.retry_for_ms is None:
        return is_last(item.attempt, definition.retry_count)
    return times.on_failure(item, now_ms) >= definition.retry_for_ms


def blocks(definition: HandlerDefinition) -> bool:
    """Return whether the service keeps retrying an event after its last attempt."""
    return definition.on_failure is OnFailure.BLOCK and definition.keys is None


def record_failure(item: Item, definition: HandlerDefinition, error: str) -> None:
    """Prepare an event whose last attempt has failed for its checkpoint."""
    item.error = error
    item.skipped = definition.on_failure is OnFailure.SKIP or definition.keys is not None
    if definition.keys is not None:
        key_hooks.hand_over(item)
