"""Decide whether and when to retry a failed attempt. This module does no I/O.

An ordinary handler retries an event from memory, with a backoff. After the last attempt, its
`on_failure` decides: the event becomes a dead letter, is skipped, or *blocks* its key and is
retried further. A Python hook that declares no limit (`holds_keys`) blocks for each event with a
key, unless the failure is final. After `STUCK_FAILURES` a blocking event is *stuck*, and reported.

A *hook on keys* (`@hook(keys=...)`) normally gives up at the first failure, and reports the event
as skipped. The cluster then schedules the retries of that key (`work/key_hooks.py`).
"""

from collections.abc import Callable
from typing import Final

from hooks.configuration.backoff_settings import BackoffSettings
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.terms import OnFailure
from hooks.execution.events.partition import Item
from hooks.limits import HookLimits
from tremula.jobs.backoff import HELD_DELAY_MS_MAX, STUCK_FAILURES, Backoff, Retries
from tremula.runtime.calls.outcomes import Failed, FailureKind

_CONTENT_STATUSES: Final = (400, 409, 413, 415, 422)


def policy_of(
    definition: HandlerDefinition, limits: HookLimits, *, is_held: bool = False
) -> Retries:
    """Return a handler's retry policy on a node with these limits."""
    max_ms = max(limits.backoff_ms_max, HELD_DELAY_MS_MAX if is_held else 0)
    standard = Backoff((limits.backoff_first_ms,), max_ms=max_ms)
    retries = Retries(1 + definition.retry_count, standard, definition.retry_for_ms)
    settings = definition.settings
    if not isinstance(settings, BackoffSettings):
        return retries
    return retries.with_options(
        {"backoff_ms": settings.retry_pauses or None, "backoff_max_ms": settings.backoff_max_ms}
    )


def blames_event(failure: Failed) -> bool:
    """Return whether a webhook's receiver is up, and has objected to the content of a request."""
    details, _ = failure.exchange or ({}, None)
    return details.get("status") in _CONTENT_STATUSES


class RetryTimes:
    """How long the events of a handler with `retry_for` have been failing."""

    def __init__(self) -> None:
        # Returns for how long an event has been failing according to the cluster, which includes
        # earlier owners of the partition. None means that the cluster has no record of it.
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
    item: Item,
    outcome: Failed,
    definition: HandlerDefinition,
    retries: Retries,
    times: RetryTimes | None,
    now_ms: int,
) -> bool:
    """Return whether the attempt that has just failed was the event's last.

    Without `times`, this failure does not start the time of `retry_for`.
    """
    # The cluster knows only its own backoff, so a retry with a requested delay stays on this node.
    if _is_hook_on_keys(definition):
        return outcome.retry_in_ms is None
    failing_ms = times.on_failure(item, now_ms) if times and retries.retry_for_ms else 0
    return retries.is_last(item.attempt, failing_ms)


def may_block(item: Item, definition: HandlerDefinition) -> bool:
    """Return whether an unfinished event has no limit on its attempts."""
    if not definition.may_block or item.is_call or item.delivery is None:
        return False
    return not definition.holds_keys or item.delivery.event.key is not None


def blocks(item: Item, outcome: Failed, definition: HandlerDefinition) -> bool:
    """Return whether an event keeps its place after this failure, whatever its attempt."""
    is_incurable = outcome.final and outcome.kind is not FailureKind.CRASH
    if outcome.never_blocks or (definition.holds_keys and is_incurable):
        return False
    return may_block(item, definition)


def is_stuck(item: Item, definition: HandlerDefinition) -> bool:
    """Return whether an event blocks its key, and has failed often enough to be reported."""
    return item.attempt > STUCK_FAILURES and may_block(item, definition)


def record_failure(item: Item, definition: HandlerDefinition, error: str) -> None:
    """Prepare an event whose last attempt has failed for its checkpoint."""
    item.error = error
    item.skipped = definition.on_failure is OnFailure.SKIP or _is_hook_on_keys(definition)
    item.skipped |= item.is_call  # its caller gets the error
    if _is_hook_on_keys(definition) and not item.retry:
        drop_later_changes(item)


def _is_hook_on_keys(definition: HandlerDefinition) -> bool:
    return definition.keys is not None


def drop_later_changes(item: Item) -> None:
    """Drop the queued changes of a key whose change has failed: its retry makes them obsolete.

    `failed_keys` keeps further ones from being queued until the failure is checkpointed.
    """
    assert item.delivery is not None
    key, partition = item.delivery.order_key, item.partition
    item.dropped = set()
    for later in list(item.queue.events)[1:]:
        assert later.delivery is not None
        if later.delivery.order_key != key:
            continue
        if later.retry or later.resumed_at > item.revision:
            # From here on, the events belong to a retry or restart of the key, and are not
            # obsolete.
            return
        partition.discard(later)
        item.dropped.add(later.revision)
    partition.failed_keys[key] = item
