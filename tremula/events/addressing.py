"""Events that are addressed to one group: replays, redrives, calls and timers.

Delivering an event again is recorded as a separate event, so that the log never says that an order
was created twice. That event names a group, and only this group treats it as the original
(`resolve`). All other readers see an ordinary system event, and other groups ignore it. The group's
position advances by the new event, but it handles the original.

A call or a timer has no original. It carries an ordinary event, which has the same revision.

A *replay* delivers a past event of the log again, and a *redrive* a dead letter.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from tremula.events.event import (
    GROUP_CALLED,
    GROUP_EVENT_REDRIVEN,
    GROUP_EVENT_REPLAYED,
    GROUP_TIMER_FIRED,
    KV_DELETE_COMMITTED,
    KV_TTL_EXPIRED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
    CarrierData,
    Event,
    GroupData,
    Meta,
    RedriveData,
    ReplayData,
    compress_meta,
    expand_meta,
    optional_field,
)
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import Pattern

REPLAYED: Final = SYSTEM_TOPICS[GROUP_EVENT_REPLAYED]
REDRIVEN: Final = SYSTEM_TOPICS[GROUP_EVENT_REDRIVEN]
CALLED: Final = SYSTEM_TOPICS[GROUP_CALLED]
TIMER_FIRED: Final = SYSTEM_TOPICS[GROUP_TIMER_FIRED]
CARRIERS: Final = (CALLED, TIMER_FIRED)
_WITH_ORIGINAL: Final = (REPLAYED, REDRIVEN, KEY_CHANGED)  # the last stands for itself
ADDRESSED: Final = frozenset((*_WITH_ORIGINAL, *CARRIERS))
KEY_CHANGES: Final = tuple(
    SYSTEM_TOPICS[code] for code in (KV_WRITE_COMMITTED, KV_DELETE_COMMITTED, KV_TTL_EXPIRED)
)
EVENT_TYPE: Final = "application/vnd.tremula.event"  # of a job that delivers an event


class ResolvedEvent(NamedTuple):
    """The event that a group handles."""

    event: Event  # the original, under its own revision
    replayed: bool  # it is a replay or a redrive
    redrives: int  # how often it was redriven


def recipient(event: Event) -> str | None:
    """Return the group that an event is addressed to, or None for an ordinary event."""
    return str(event.data[GroupData.GROUP]) if event.topic in ADDRESSED else None


def is_for_group(event: Event, group: str, pattern: Pattern) -> bool:
    """Check whether an event belongs to the group with this name and pattern."""
    if event.topic in ADDRESSED:
        return bool(event.data[GroupData.GROUP] == group)
    return pattern.matches(event.topic)


def original_revision(event: Event) -> int | None:
    """Return the revision of the original of a replay or a redrive, or None for other events."""
    return int(event.data[ReplayData.REVISION]) if event.topic in _WITH_ORIGINAL else None


def fired_revision(event: Event) -> int | None:
    """Return the revision at which a timer has fired, if the event delivers or redrives one."""
    if event.topic == REDRIVEN and optional_field(event.data, RedriveData.IS_TIMER):
        return original_revision(event)
    return event.revision if event.topic == TIMER_FIRED else None


def resolve(event: Event, read: Callable[[int], Event | None]) -> ResolvedEvent | None:
    """Return the original of `event`. `read` loads an event by its revision.

    Returns None if retention has deleted the original of a replay: there is nothing to handle.
    """
    if event.topic == REPLAYED:
        original = read(int(event.data[ReplayData.REVISION]))
        return None if original is None else ResolvedEvent(original, True, 0)
    if event.topic in CARRIERS:
        carried = event._replace(
            topic=event.data[CarrierData.TOPIC], data=tuple(event.data[CarrierData.DATA])
        )
        return ResolvedEvent(carried, False, 0)
    if event.topic != REDRIVEN:
        return ResolvedEvent(event, False, 0)
    original = rebuild_event(
        event,
        revision=event.data[RedriveData.REVISION],
        topic=event.data[RedriveData.TOPIC],
        data=event.data[RedriveData.DATA],
        wall_ms=event.data[RedriveData.WALL_MS],
        meta=event.data[RedriveData.META],
    )
    return ResolvedEvent(original, True, event.data[RedriveData.REDRIVES])


def redriven_data(
    group: str, original: Event, redrives: int
) -> tuple[str, int, str, Sequence[Any], int, int, Meta | None]:
    """Return the data of the event that redrives `original` to a group."""
    meta = compress_meta(
        original.actor,
        original.correlation_id,
        original.causation_id,
        original.hops,
        original.traceparent,
    )
    return (
        group, original.revision, original.topic, original.data, redrives, original.wall_ms, meta,
    )  # fmt: skip


def redelivery_meta(meta: Meta | None, original: Event) -> Meta | None:
    """Return the meta of an event that delivers `original` again: the current actor, and the trace
    of the original. It is not an effect, so it adds no hop."""
    correlation_id = original.correlation_id
    return compress_meta(
        expand_meta(meta)[0],
        original.revision if correlation_id is None else correlation_id,
        original.revision,
        original.hops,
        original.traceparent,
    )


def rebuild_event(
    carrier: Event, revision: int, topic: str, data: Any, wall_ms: int, meta: Meta | None
) -> Event:
    """Rebuild an event from the fields that another event carries."""
    actor, correlation_id, causation_id, hops, traceparent = expand_meta(meta)
    return carrier._replace(
        revision=revision,
        topic=topic,
        data=tuple(data),
        actor=actor,
        correlation_id=correlation_id,
        causation_id=causation_id,
        hops=hops,
        traceparent=traceparent,
        wall_ms=wall_ms,
    )
