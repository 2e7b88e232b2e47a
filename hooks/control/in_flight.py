"""Describe the state of an in-flight event on this node by inspecting the handler's work.

`cluster hook explain` shows the result as the reason why an event is not finished yet.
`HandlerWork` is a handler's scheduler on this node, and has an `Item` for each event that it has
read and not yet committed. This module does no I/O.
"""

from math import ceil

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.control.long_waits import describe_limit, last_error
from hooks.control.stage import InFlight, Stage
from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.events.shelf import ShelvedKey
from hooks.execution.events.states import HandlerHold, ItemState, KeyState
from hooks.execution.scheduling import suspects
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.long_waits import STALLED, is_stalled, reading_limit
from hooks.replicated import pauses
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import Delivery

_HOLD_REASONS = {
    KeyState.DEBOUNCE: "debounce: waiting for newer events of its key",
    KeyState.THROTTLE: "throttle: an event of its key started recently",
    KeyState.KEY_RATE: "rate_per_key is used up for its key",
    KeyState.BATCH: "batch_wait: its batch waits for more",
    KeyState.AFTER: "after: another handler is not done with it",
    KeyState.COMMIT: "the effects of an earlier event of its key are being committed",
    KeyState.CONFLICT: "it takes turns with other events that keep conflicting",
    KeyState.OUTAGE: "all attempts fail, so only a few further keys are tried until one succeeds",
    KeyState.DEAD_LETTERS: "an outcome of its key needs a dead letter, and those are full",
    KeyState.QUOTA: "an outcome of its key exceeds the worker's daily quota",
    KeyState.HANDOVER: "its partition has moved, and the former owner may still run its key",
    HandlerHold.RATE: "rate is used up",
    HandlerHold.BREAKER: "the breaker is open: one attempt tests whether its pause can end",
}


def in_flight_state(
    work: HandlerWork,
    delivery: Delivery,
    now_ms: int,
    predecessor: str | None = None,
) -> InFlight | None:
    """Return the state of an event, or None if this node has dropped it or will read it soon.

    `predecessor` names a handler in `after` that must finish the event first, if there is one.
    """
    partition = work.partitions.get(work.definition.partition_of(delivery.order_key))
    item = None if partition is None else partition.open.get(delivery.revision)
    if partition is not None and delivery.revision in partition.shelf.slots:
        return _shelved_state(partition.shelf.keys[delivery.order_key], delivery.revision, now_ms)
    if (
        partition is not None
        and item is None
        and (unread := _describe_unread(work, partition, now_ms))
    ):
        return InFlight(
            stage=Stage.UNREAD,
            because=unread,
            attempt=1,
            due_in_ms=None,
            coalesced=0,
            is_detail=unread != STALLED,
        )
    if partition is None or item is None:
        return None
    stage, because, due_ms = _stage(work, partition, item, now_ms, predecessor)
    if item.queue.state is KeyState.RETRY and item.failures:
        because = f"{because}: {last_error(item)}"
    if item.queue.state is KeyState.RETRY and (pause := _describe_pause(work, now_ms)):
        because = f"{because}; {pause}"
    if item.conflict is not None and item.conflict.count:
        because = f"{because}; conflicts: {item.conflict.count}, last: {item.conflict.reason}"
    return InFlight(
        stage=stage,
        because=because,
        attempt=item.attempt,
        due_in_ms=None if due_ms is None else max(0, due_ms - now_ms),
        coalesced=item.coalesced,
    )


def _shelved_state(key: ShelvedKey, revision: int, now_ms: int) -> InFlight:
    first = key.revisions[0]
    stage, because = Stage.RETRYING, f"attempt {key.attempt - 1} failed: see `cluster hook history`"
    if revision != first:
        stage, because = Stage.QUEUED, f"event {first} of the same key comes first"
    elif key.attempt == 1:
        stage, because = Stage.HELD, _HOLD_REASONS[KeyState.OUTAGE]
    return InFlight(
        stage=stage,
        because=because,
        attempt=key.attempt if revision == first else 1,
        due_in_ms=max(0, key.due_ms - now_ms) if stage is Stage.RETRYING else None,
        coalesced=0,
    )


def _describe_unread(work: HandlerWork, partition: PartitionWork, now_ms: int) -> str | None:
    """Return why a partition is not being read, or None if it is."""
    if is_stalled(work, partition):
        return STALLED
    if (limit := reading_limit(work, partition)) is not None:
        return describe_limit(limit)
    if partition.reading and work.has_ready and not work.scheduler.batches.can_grow:
        return f"enough earlier events wait (handler_events_max): {_describe_ready(work, now_ms)}"
    return None


def _stage(
    work: HandlerWork,
    partition: PartitionWork,
    item: Item,
    now_ms: int,
    predecessor: str | None,
) -> tuple[Stage, str | None, int | None]:
    """Return the stage, the reason for it, and when the next step is due."""
    match item.state:
        case ItemState.RUNNING | ItemState.STALE:
            return Stage.RUNNING, _describe_running(work, partition, item), None
        case ItemState.FINISHED if item.replaced_by is not None:
            replaced = f"event {item.replaced_by} of its key supersedes it"
            return Stage.ENDED, f"it is not run: {replaced}, which is not committed yet", None
        case ItemState.FINISHED | ItemState.HELD:
            ended = "it ran out of attempts" if item.error or item.skipped else "it was handled"
            held_for = item.queue.held_for
            cause = "" if held_for is None else f": {_HOLD_REASONS[held_for]}"
            return Stage.ENDED, f"{ended}, which is not committed yet{cause}", None
    key = item.queue
    if key.events[0] is not item:
        return Stage.QUEUED, f"event {key.events[0].revision} of the same key comes first", None
    due_ms = None if key.due_ms == INTEGER_MAX else key.due_ms
    match key.state:
        case KeyState.CONFLICT if item.conflict and item.conflict.is_hopeless and due_ms is None:
            return Stage.HELD, _HOLD_REASONS[key.state], None
        case KeyState.CONFLICT | KeyState.ACTIVE if item.conflict is not None:
            return Stage.RETRYING, "it runs again", due_ms or now_ms
        case KeyState.SNOOZE:
            return Stage.RETRYING, "it is snoozed", due_ms
        case KeyState.RETRY if suspects.is_suspended(item):
            return Stage.HELD, "it kills its process, and waits for a deploy or an operator", None
        case KeyState.RETRY if item.attempt > 1:
            return Stage.RETRYING, f"attempt {item.attempt - 1} failed", due_ms
        case KeyState.RETRY:
            failed = (
                "it failed as the breaker's probe" if item.failed_probes else "its batch failed"
            )
            return Stage.RETRYING, failed, due_ms
        case KeyState.AFTER if predecessor:
            return Stage.HELD, f'after: handler "{predecessor}" is not done with it', None
        case KeyState.READY | KeyState.ACTIVE:
            return Stage.HELD, _describe_ready(work, now_ms), None
    return Stage.HELD, _HOLD_REASONS[key.state], due_ms


def _describe_ready(work: HandlerWork, now_ms: int) -> str:
    """Return why a ready key is not starting."""
    if (closed := work.handler_hold(now_ms)) is not None:
        return _describe_pause(work, now_ms) or _HOLD_REASONS[closed]
    if work.running >= work.definition.concurrency:
        return f"{work.running} attempts are running, which is the limit (concurrency)"
    if work.awaits_checkpoint:
        return "it waits for its turn: the outcomes of other events must be committed first"
    return "it waits for its turn"


def _describe_pause(work: HandlerWork, now_ms: int) -> str | None:
    """Return the cause and the end of the breaker's pause, if there is one."""
    shaping = work.scheduler.shaping
    if shaping is None or (pause := shaping.pause(now_ms)) is None:
        return None
    cause, until_ms = pause
    return describe_open_breaker(work.definition, cause, until_ms - now_ms, "this")


def describe_open_breaker(
    definition: HandlerDefinition, cause: str, left_ms: int, which_node: str
) -> str:
    """Describe a pause on "this" node or on "that" one."""
    text = pauses.describe_cause(cause, is_webhook=definition.type is HandlerType.WEBHOOK)
    left_s = max(0, ceil(left_ms / 1000))
    return f"the breaker is open: {text} on {which_node} node; the pause ends in {left_s} s"


def _describe_running(work: HandlerWork, partition: PartitionWork, item: Item) -> str:
    """Describe a running attempt. The events of a batch are recognized by their shared `stop`."""
    description = f"attempt {item.attempt} is running"
    batch = [other.revision for other in partition.open.values() if other.stop is item.stop]
    if item.stop is None or len(batch) == 1 or work.definition.batch_max == 1:
        return description
    return f"{description}, on a batch of {len(batch)} events, of which {max(batch)} is the newest"
