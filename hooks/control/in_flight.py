"""Describe the state of an in-flight event on this node by inspecting the handler's work.

`cluster hook explain` shows the result as the reason why an event is not finished yet.
`HandlerWork` is a handler's scheduler on this node, and has an `Item` for each event that it has
read and not yet committed. This module does no I/O.
"""

from collections.abc import Iterable

from hooks.control.stage import InFlight, Stage
from hooks.execution.events.partition import HoldReason, Item, ItemState, PartitionWork
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.stalls import STALLED, is_stalled
from tremula.runtime.api.delivery import Delivery

_HOLD_REASONS = {
    HoldReason.DEBOUNCE: "debounce: waiting for newer events of its key",
    HoldReason.THROTTLE: "throttle: an event of its key started recently",
    HoldReason.KEY_RATE: "rate_per_key is used up for its key",
    HoldReason.BATCH: "batch_wait: its batch waits for more",
    HoldReason.AFTER: "after: another handler is not done with it",
    HoldReason.COMMIT: "the effects of an earlier event of its key are being committed",
    HoldReason.STUCK: "it takes turns with other events that keep conflicting",
    HoldReason.RATE: "rate is used up",
    HoldReason.BREAKER: "the breaker is open: too many attempts in a row failed on this node",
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
    if partition is not None and item is None and is_stalled(work, partition):
        return InFlight(stage=Stage.UNREAD, because=STALLED, attempt=1, due_in_ms=None, coalesced=0)
    if partition is None or item is None:
        return None
    stage, because, due_ms = _stage(work, partition, item, now_ms, predecessor)
    if item.conflict is not None:
        because = f"{because}; conflicts: {item.conflicts + item.waits}, last: {item.conflict}"
    return InFlight(
        stage=stage,
        because=because,
        attempt=item.attempt,
        due_in_ms=None if due_ms is None else max(0, due_ms - now_ms),
        coalesced=item.coalesced,
    )


def _stage(
    work: HandlerWork,
    partition: PartitionWork,
    item: Item,
    now_ms: int,
    predecessor: str | None,
) -> tuple[Stage, str | None, int | None]:
    """Return the stage, the reason for it, and when the next step is due."""
    match item.state:
        case ItemState.RUNNING:
            return Stage.RUNNING, _describe_running(work, partition, item), None
        case ItemState.FINISHED if item.replaced_by is not None:
            replaced = f"event {item.replaced_by} of its key supersedes it"
            return Stage.ENDED, f"it is not run: {replaced}, which is not committed yet", None
        case ItemState.FINISHED:
            ended = "it ran out of attempts" if item.error or item.skipped else "it was handled"
            return Stage.ENDED, f"{ended}, which is not committed yet", None
        case ItemState.WAITING if item.attempt == 1 and item.conflict is not None:
            return Stage.RETRYING, "it runs again", item.due_ms
        case ItemState.WAITING if item.attempt == 1:
            return (
                Stage.RETRYING,
                "its batch failed" if item.alone else "it is snoozed",
                item.due_ms,
            )
        case ItemState.WAITING:
            return Stage.RETRYING, f"attempt {item.attempt - 1} failed", item.due_ms
        case ItemState.QUEUED:
            return Stage.QUEUED, _describe_queued(partition.queues.get(item.key, ()), item), None
        case _:
            return Stage.HELD, *_hold_reason(work, item, now_ms, predecessor)


def _hold_reason(
    work: HandlerWork, item: Item, now_ms: int, predecessor: str | None
) -> tuple[str, int | None]:
    """Return why the first event of a key is not starting, and until when."""
    if item.state is ItemState.HELD and item.held is HoldReason.AFTER:
        if predecessor:
            return f'after: handler "{predecessor}" is not done with it', None
        return _HOLD_REASONS[item.held], None
    if item.state is ItemState.HELD and item.held is not None:
        return _HOLD_REASONS[item.held], item.due_ms or None
    if (closed := work.handler_hold(now_ms)) is not None:
        return _HOLD_REASONS[closed], None
    if work.running >= work.definition.concurrency:
        return f"{work.running} attempts are running, which is the limit (concurrency)", None
    return "it waits for its turn", None


def _describe_running(work: HandlerWork, partition: PartitionWork, item: Item) -> str:
    """Describe a running attempt. The events of a batch are recognized by their shared `stop`."""
    description = f"attempt {item.attempt} is running"
    batch = [other.revision for other in partition.open.values() if other.stop is item.stop]
    if item.stop is None or len(batch) == 1 or work.definition.batch_max == 1:
        return description
    return f"{description}, on a batch of {len(batch)} events, of which {max(batch)} is the newest"


def _describe_queued(queue: Iterable[Item], item: Item) -> str:
    first = next(iter(queue), item)
    return f"event {first.revision} of the same key comes first"
