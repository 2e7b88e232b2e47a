"""Plan what to forward to another cluster, as steps that each advance the handler's position.

A step is one transaction in the target, containing the events or changes and the new position. It
is therefore applied once, whichever process crashes.

To prevent loops, nothing is forwarded to a cluster that it has already passed through. An event
lists those clusters in a header, and a key change lists them in its causation id. The causation id
of a forwarded event only marks it as forwarded, unless the event has no room for more headers.

This module is pure and does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from hooks.capture import NONE
from tremula.client.api.results import Entry
from tremula.effects import Effect, delete, publish, put
from tremula.events import publisher
from tremula.events.ancestry import all_ids, event_id
from tremula.events.event import (
    KV_DELETE_COMMITTED,
    KV_TTL_EXPIRED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
    Event,
    WriteData,
    optional_field,
)
from tremula.limits.keys import HEADERS_MAX, PAYLOAD_BYTES_MAX, REQUEST_BYTES_MAX
from tremula.protocol import FORWARDED_PATH, INTERNAL_KEY_PREFIX, REPLY_UNTIL
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import TryAgain
from tremula.values.traceparent import normalized
from tremula.values.units import as_duration

POSITION_PREFIX: Final = f"{INTERNAL_KEY_PREFIX}forwarded/"
"""The key prefix under which a target stores the positions of other clusters' handlers."""
CLOSED: Final = "closed"
"""A position value that stops forwarding, because the target site has taken over."""
ORIGIN: Final = "tremula-origin"
PATH: Final = FORWARDED_PATH
STEP_BYTES_MAX: Final = REQUEST_BYTES_MAX // 2  # a step may exceed this by one item
STEP_ITEMS: Final = 999  # with the position, what a node accepts by default
# tolerance for a key's expiry time in the target, due to latency
_EXPIRY_TOLERANCE_MS: Final = 1_000

_WRITTEN, _DELETED, _EXPIRED = (
    SYSTEM_TOPICS[code] for code in (KV_WRITE_COMMITTED, KV_DELETE_COMMITTED, KV_TTL_EXPIRED)
)
KEY_TOPICS: Final = (_WRITTEN, _DELETED, _EXPIRED)


class Closed(TryAgain):
    """The target accepts nothing from this handler until an operator reopens its position key."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f'the other cluster takes no more: it has "{CLOSED}" in the key {name}', None
        )


class ForwardPosition(NamedTuple):
    """A handler's position, as stored in a key of the target."""

    done: int = 0  # all events up to this revision are processed
    copied: str | None = None  # the last key copied, while a copy is in progress
    revision: int = 0  # of the position key; 0 if it does not exist

    @classmethod
    def of(cls, name: str, stored: Entry | None) -> ForwardPosition:
        """Parse the position from the target's key. Raise Closed if it is closed."""
        if stored is None:
            return cls()
        text = (stored.value or b"").decode()
        if text.strip() == CLOSED:  # a shell may have appended a newline
            raise Closed(name)
        done, is_copying, copied = text.partition(" ")
        return cls(int(done or 0), copied if is_copying else None, stored.mod_revision)

    @property
    def text(self) -> str:
        return str(self.done) if self.copied is None else f"{self.done} {self.copied}"


class ForwardedEvent(NamedTuple):
    """The forwarded form of one event of the log."""

    revision: int
    effect: Effect | None  # None if there is nothing to send
    path: str = ""  # the clusters passed through, unless the effect itself lists them
    traceparent: str | None = None
    log_index: int | None = None  # items with the same one may be one transaction


class TargetTransaction(NamedTuple):
    """One transaction in the target."""

    effects: list[Effect]
    path: str
    done: int
    traceparents: Sequence[str | None] = ()  # of each effect
    is_partial: bool = False  # it may end inside a transaction of the source

    @property
    def cause(self) -> str:
        """The causation id of the transaction."""
        return f"{PATH} {self.path}" if self.path else PATH


def unforwarded(deliveries: Iterable[Delivery], position: ForwardPosition) -> list[Delivery]:
    """Return the deliveries after the target's position."""
    return [each for each in deliveries if each.revision > position.done]


def plan_steps(
    items: Iterable[ForwardedEvent], items_max: int = STEP_ITEMS
) -> list[TargetTransaction]:
    """Group items, in order, into as few transactions as possible.

    Each transaction has a single path and a limited size. Items without an effect need no
    transaction, because skipping them again later is harmless.
    """
    steps = []
    sent = (item for item in items if item.effect is not None)
    for path, of_path in groupby(sent, lambda item: item.path):
        rest = list(of_path)
        while rest:
            count = _step_length(rest, items_max)
            taken = rest[:count]
            step = TargetTransaction(
                effects=[item.effect for item in taken if item.effect is not None],
                path=path,
                done=taken[-1].revision,
                traceparents=[normalized(item.traceparent) for item in taken],
                is_partial=not _can_end_before(rest, count),
            )
            steps.append(step)
            del rest[:count]
    return steps


def _step_length(items: list[ForwardedEvent], items_max: int) -> int:
    """Return how many items fit into a step, if possible without dividing a log entry."""
    count = size = whole = 0
    for item in items[:items_max]:
        if size > STEP_BYTES_MAX:
            break
        count += 1
        size += 0 if item.effect is None else item.effect.size_bytes
        if _can_end_before(items, count):
            whole = count
    return whole or count


def _can_end_before(items: list[ForwardedEvent], index: int) -> bool:
    if index == len(items) or items[index].log_index is None:
        return True
    return items[index].log_index != items[index - 1].log_index


def publish_item(
    delivery: Delivery, cluster_id: str, target: str, target_topic: str | None
) -> ForwardedEvent:
    """Return the publish for the target, or an empty item if the event has already been there.

    An event can reach the target by several routes, so its id in the origin cluster is used as the
    message id. The origin header is only trusted on events that were themselves forwarded: a
    program that copies headers creates a new event. A replayed event has no message id, so it is
    not deduplicated.
    """
    event = delivery.event
    headers = {} if event.is_system else dict(event.headers or {})
    path = headers.get(PATH, "").split()
    if not event.is_system:
        path = path or path_of_change(delivery)
    if has_passed(path, target) or str(event.key).startswith(POSITION_PREFIX):
        return ForwardedEvent(delivery.revision, None)
    origin = event_id(cluster_id, event.revision)
    # Otherwise a publisher could claim the id of a future local event and get that event dropped.
    if event.causation_id == PATH and not headers.get(ORIGIN, "").startswith(f"{cluster_id}-"):
        origin = headers.get(ORIGIN, origin)
    by = " ".join([*path, cluster_id])
    headers.pop(REPLY_UNTIL, None)  # no requester is waiting in the target cluster
    marked = {**headers, ORIGIN: origin, PATH: by}
    fits = len(marked) <= HEADERS_MAX
    effect = publish(
        _topic(delivery.topic, target_topic),
        _body(event, cluster_id),
        key=event.key,
        content_type="application/json" if event.is_system else event.content_type,
        headers=marked if fits else headers,
        message_id=None if delivery.replayed else origin,
        schema_version=None if event.is_system else event.schema_version,
    )
    return ForwardedEvent(delivery.revision, effect, "" if fits else by, event.traceparent)


def has_passed(path: Iterable[str], cluster_id: str) -> bool:
    """Return whether a path includes a cluster, or one that it was restored from."""
    return not set(all_ids(cluster_id)).isdisjoint(path)


def path_of_change(delivery: Delivery) -> list[str]:
    """Return the clusters that a key change passed through before this one."""
    cause = delivery.event.causation_id
    if isinstance(cause, str) and cause.startswith(f"{PATH} "):
        return cause.split()[1:]
    return []


def relayed_clusters(deliveries: Iterable[Delivery], target: str) -> list[str]:
    """Return the clusters that the deliveries for the target have passed through."""
    found: set[str] = set()
    for each in deliveries:
        headers = {} if each.event.is_system else each.event.headers or {}
        path = headers.get(PATH, "").split() or path_of_change(each)
        if path and not has_passed(path, target):
            found.update(path)
    return sorted(found)


def has_new_state(delivery: Delivery) -> bool:
    """Return whether the event alone determines the key's new state.

    A replayed event does not, because the key may have changed since.
    """
    is_written = delivery.topic == _WRITTEN
    return not delivery.replayed and (not is_written or delivery.event.value is not None)


def mirror_effect(
    delivery: Delivery, read: Mapping[str, Entry | None], now_ms: int
) -> Effect | None:
    """Return the effect that mirrors a key change. `read` has the keys for which `has_new_state` is
    false.

    Expiry is not forwarded, because the target's copy has its own TTL. A delete could remove a key
    that has been written again in the cluster that it came from.
    """
    key = str(delivery.event.key)
    if not has_new_state(delivery):
        stored = read[key]
        return delete(key) if stored is None else copy_effect(stored, now_ms)
    if delivery.topic == _DELETED:
        return delete(key)
    if delivery.topic == _EXPIRED:
        return None
    value, expires_ms = delivery.event.value, delivery.event.data[WriteData.EXPIRES_MS]
    assert value is not None
    return _put(key, value, expires_ms, now_ms)


def copy_effect(stored: Entry, now_ms: int) -> Effect:
    """Return the effect that copies an entry with its remaining TTL."""
    return _put(stored.key, stored.value or b"", stored.expires_ms, now_ms)


def missing_effects(
    local: Iterable[Entry], remote: Mapping[str, Entry], now_ms: int
) -> Iterator[Effect]:
    """Yield the effects that copy the local entries that are missing or different in the target."""
    for each in local:
        if each.key.startswith(INTERNAL_KEY_PREFIX):
            continue
        other = remote.get(each.key)
        if other is None or other.value != each.value or not _has_same_expiry(other, each):
            yield copy_effect(each, now_ms)


def _has_same_expiry(one: Entry, other: Entry) -> bool:
    if one.expires_ms is None or other.expires_ms is None:
        return one.expires_ms is other.expires_ms
    return abs(one.expires_ms - other.expires_ms) < _EXPIRY_TOLERANCE_MS


def is_mirrored(delivery: Delivery, prefix: str) -> bool:
    """Return whether the delivery's key is under `prefix` and is not an internal key."""
    key = delivery.event.key or ""
    return key.startswith(prefix) and not key.startswith(INTERNAL_KEY_PREFIX)


def _body(event: Event, cluster_id: str) -> bytes:
    """Return the payload. Omit a value whose JSON form is too large, as a capture rule would."""
    _, body = publisher.binary_cloud_event(event, cluster_id)
    if len(body) <= PAYLOAD_BYTES_MAX or event.topic != _WRITTEN:
        return body
    capture = optional_field(event.data, WriteData.CAPTURE)
    _mode, size, digest = capture or (NONE, len(event.data[WriteData.VALUE]), None)
    kept = event.data[WriteData.CREATE_REVISION : WriteData.CAPTURE]
    lean = event._replace(data=(None, *kept, (NONE, size, digest)))
    return publisher.binary_cloud_event(lean, cluster_id)[1]


def _put(key: str, value: bytes, expires_ms: int | None, now_ms: int) -> Effect:
    if expires_ms is None:
        return put(key, value)
    left_ms = expires_ms - now_ms
    return put(key, value, ttl=as_duration(left_ms)) if left_ms > 0 else delete(key)


def _topic(topic: str, target: str | None) -> str:
    if target is None:
        return topic
    return f"{target[:-1]}{topic}" if target.endswith(".>") else target
