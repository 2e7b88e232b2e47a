"""Describe why the keys of a handler wait long, for `cluster hook list` and `cluster doctor`.

`listing` merges the reports of all members. Errors may quote data and are not replicated, so each
node adds them for its own `failing_events`.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from hooks.execution.events.partition import Item
from hooks.execution.events.states import HandlerHold, KeyState
from hooks.execution.scheduling import retry, suspects
from hooks.execution.service import HookService
from hooks.replicated import long_waits
from hooks.replicated.long_waits import Wait
from tremula.jobs.backoff import STUCK
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import Delivery

FAILURES_MIN: Final = 5
"""An event that does not block its key is reported from this many failures, which is more than the
default of three retries allows."""

_AWAITED: Final[dict[str, str]] = {
    KeyState.RETRY: "the retry of a failed event",
    STUCK: "an event that keeps failing",
    KeyState.SNOOZE: "the end of a snooze",
    KeyState.CONFLICT: "a transaction that keeps conflicting",
    KeyState.OUTAGE: "the end of an outage: nothing succeeds, so only a few keys are tried",
    KeyState.DEBOUNCE: "`debounce`",
    KeyState.THROTTLE: "`throttle`",
    KeyState.KEY_RATE: "`rate_per_key`",
    KeyState.BATCH: "`batch_wait`",
    KeyState.AFTER: "a handler in `after`",
    KeyState.COMMIT: "the commit of outcomes",
    KeyState.DEAD_LETTERS: "space for dead letters: redrive or purge some with `cluster dlq`",
    KeyState.QUOTA: "the worker's daily quota to be renewed or raised",
    KeyState.HANDOVER: "a former owner to finish an event, or for the end of its lease",
    HandlerHold.RATE: "`rate`",
    HandlerHold.BREAKER: "the breaker to close",
    "attempt": "a long attempt",
    "backlog": "a backlog of events with the same key",
    "concurrency": "a free slot (`concurrency`)",
    "turn": "a turn among other keys and handlers",
    "overload": "an overloaded queue, in which calls expire",
    "shutdown": (
        "an old process's @on_shutdown: declare it with overlap=True, unless it saves what"
        " @on_startup loads"
    ),
}
_LIMITS: Final = {"waiting_events_max": "SNOOZED_EVENTS_MAX, or its share of buffered_bytes_max"}


def listing(service: HookService, name: str, groups: Iterable[str]) -> list[dict[str, Any]]:
    """Return a handler's long waits on all members. This node knows its own more recently."""
    reports: dict[str, list[Wait]] = {}
    for group in groups:
        reports |= long_waits.of_group(service.port.connection, group)
    for each in (service, *service.worker_services):
        if (lane := each.lane_of(name)) is not None:
            reports[each.member] = lane.long_waits if lane.work.has_events else []
    oldest_first = sorted(
        (wait.revision or INTEGER_MAX, member, wait)
        for member, waits in reports.items()
        for wait in waits
        if wait.until_ms is None
    )
    rows: dict[str, dict[str, Any]] = {}
    for _, member, wait in oldest_first:
        node = member.rpartition("/")[0]
        first = {"reason": wait.reason, "keys": 0, "revision": wait.revision, "node": node}
        rows.setdefault(wait.reason, first)["keys"] += wait.keys
    return [{**row, "message": _message(**row)} for row in rows.values()]


def _message(reason: str, keys: int, revision: int | None, node: str) -> str:
    if revision is None:
        return f"{describe_limit(reason)} (on {node})"
    subject = "1 key waits" if keys == 1 else f"{keys:,} keys wait"
    return f"{subject} for {_AWAITED.get(reason, reason)} (oldest: event {revision} on {node})"


def describe_limit(limit: str) -> str:
    """Describe a result of `reading_limit`."""
    return (
        f"waiting events have reached a limit, so others are not read: {_LIMITS.get(limit, limit)}"
    )


class FailingEvent(NamedTuple):
    """A handler and the event on which it has failed most often."""

    handler: str
    revision: int
    failures: int
    error: str | None
    remedy: str


def failing_events(service: HookService) -> Iterator[FailingEvent]:
    """Yield an entry for each handler with an in-flight event that keeps failing."""
    for work in (work for each in (service, *service.worker_services) for work in each.works):
        items = [item for partition in work.partitions.values() for item in partition.open.values()]
        worst = max(items, key=_count_failures, default=None)
        is_stuck = worst is not None and retry.is_stuck(worst, work.definition)
        if worst is None or not (is_stuck or _count_failures(worst) >= FAILURES_MIN):
            continue
        name, revision = work.definition.name, worst.revision
        errors = (past.error for past in service.history.of(name) if revision in past.revisions)
        error = next(filter(None, errors), None) or last_error(worst)
        remedy = f"cluster hook history {name}"
        if is_stuck and suspects.is_suspended(worst):
            remedy += "; it kills its process, so it waits for a deploy or `cluster hook retry`"
        if worst.failed_probes:
            # If every waiting key begins with a bad event, that looks exactly like an outage.
            group = work.definition.group_of(service.port.node)
            remedy += (
                "; while the breaker is open, the event is retried without limit. If the event"
                f" itself is at fault: cluster group skip {group} {revision}"
            )
        yield FailingEvent(name, revision, _count_failures(worst), error, remedy)


def failure_before(service: HookService, name: str, delivery: Delivery) -> dict[str, Any] | None:
    """Describe the failing event that this one is, or waits for, if this node knows of one."""
    for work in (lane.work for lane in service.lanes_of(name)):
        partition = work.partitions.get(work.definition.partition_of(delivery.order_key))
        item = None if partition is None else partition.open.get(delivery.revision)
        first = item.queue.events[0] if item and item.queue.events else None
        if first is not None and (error := last_error(first)):
            return {"revision": first.revision, "failures": _count_failures(first), "error": error}
    return None


def last_error(item: Item) -> str | None:
    """Return it without its traceback."""
    return item.failures[-1].error.partition("\n")[0] if item.failures else None


def _count_failures(item: Item) -> int:
    return item.attempt - 1 + item.failed_probes
