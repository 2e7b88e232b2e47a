"""What another cluster is sent of an attempt, in which steps, and how far a handler is after each.

A step is one transaction there: the events or changes, and the handler's place. So a step is done
once, whatever dies in between. What has been in the other cluster does not go back there: an event
names the clusters that it came by in a header, the change of a key in its causation id. That of a
forwarded event says no more than that it was forwarded, unless it has as many headers as it may.

Deciding code.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple, Protocol

from cluster.limits import HEADERS_MAX, PAYLOAD_BYTES_MAX, REQUEST_BYTES_MAX
from cluster.protocol import REPLY_UNTIL
from hooks.configuration.definition import OWN_KEYS
from hooks.delivery import Delivery, event_id
from hooks.effects import Effect, delete, publish, put
from hooks.events import publisher
from hooks.registry import TryAgain
from hooks.replicated.capture import NONE
from pubsub.events import (
    KV_DELETE_COMMITTED,
    KV_TTL_EXPIRED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
    Event,
)

PLACES: Final = f"{OWN_KEYS}forwarded/"
"""Below it a target keeps how far each handler of another cluster has got."""
CLOSED: Final = "closed"
"""A place that takes no more: the other site has taken over."""
ORIGIN: Final = "tremula-origin"
PATH: Final = "tremula-path"
STEP_BYTES_MAX: Final = REQUEST_BYTES_MAX // 2  # and one largest item more
_ALIKE_MS: Final = 1_000  # ends of a key in two clusters: the way takes time

_WRITTEN, _DELETED, _EXPIRED = (
    SYSTEM_TOPICS[code] for code in (KV_WRITE_COMMITTED, KV_DELETE_COMMITTED, KV_TTL_EXPIRED)
)


class Stored(Protocol):
    """A key of a cluster."""

    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def mod_revision(self) -> int: ...
    @property
    def expires_ms(self) -> int | None: ...


class Closed(TryAgain):
    """The target takes nothing more from this handler, until somebody opens the place again."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f'the other cluster takes no more: it has "{CLOSED}" in the key {name}', None
        )


class Place(NamedTuple):
    """How far a handler is, as the target has it in a key."""

    done: int = 0  # all events up to it are dealt with
    copied: str | None = None  # keys are being copied, and those up to this one are
    revision: int = 0  # of the key; 0: there is none

    @classmethod
    def of(cls, name: str, stored: Stored | None) -> Place:
        """As a target has it; raises Closed."""
        if stored is None:
            return cls()
        text = (stored.value or b"").decode()
        if text.strip() == CLOSED:  # a shell may have ended the line
            raise Closed(name)
        done, is_copying, copied = text.partition(" ")
        return cls(int(done or 0), copied if is_copying else None, stored.mod_revision)

    @property
    def text(self) -> str:
        return str(self.done) if self.copied is None else f"{self.done} {self.copied}"


class Item(NamedTuple):
    """What becomes of one event of the log."""

    revision: int
    effect: Effect | None  # None: the target needs nothing
    path: str = ""  # of clusters, where the effect itself does not name it


class Step(NamedTuple):
    """One transaction in the target."""

    effects: list[Effect]
    path: str
    done: int

    @property
    def cause(self) -> str:
        """The causation id of what it does."""
        return f"{PATH} {self.path}" if self.path else PATH


def fresh(deliveries: Iterable[Delivery], place: Place) -> list[Delivery]:
    """Those that the target has not dealt with yet."""
    return [each for each in deliveries if each.revision > place.done]


def steps(items: Iterable[Item]) -> list[Step]:
    """Items in their order, in as few transactions as may be: each has one path, and a bound. What
    the target needs nothing of takes no transaction: it is passed over again just as well."""
    found: list[Step] = []
    size = 0
    for revision, effect, path in items:
        if effect is None:
            continue
        if not found or path != found[-1].path or size > STEP_BYTES_MAX:
            found.append(Step([], path, revision))
            size = 0
        found[-1].effects.append(effect)
        found[-1] = found[-1]._replace(done=revision)
        size += effect.size_bytes
    return found


def published(delivery: Delivery, cluster_id: str, target: str, target_topic: str | None) -> Item:
    """The event as the target gets it; none if it has been there.

    It may come there by several ways, so its first cluster's id of it is its message id. Only an
    event that was forwarded itself has another origin than this cluster: a program that copies
    headers makes an event of its own. One that is to come again has no message id.
    """
    event = delivery.event
    headers = {} if event.is_system else dict(event.headers or {})
    path = headers.get(PATH, "").split()
    if not event.is_system:
        path = path or path_of_change(delivery)
    if target in path or str(event.key).startswith(PLACES):
        return Item(delivery.revision, None)
    origin = event_id(cluster_id, event.revision)
    # A publisher could otherwise take the id of a later event here, and have that one dropped.
    if event.causation_id == PATH and not headers.get(ORIGIN, "").startswith(f"{cluster_id}-"):
        origin = headers.get(ORIGIN, origin)
    by = " ".join([*path, cluster_id])
    headers.pop(REPLY_UNTIL, None)  # nobody waits there
    marked = {**headers, ORIGIN: origin, PATH: by}
    has_room = len(marked) <= HEADERS_MAX
    effect = publish(
        _topic(delivery.topic, target_topic),
        _body(event, cluster_id),
        key=event.key,
        content_type="application/json" if event.is_system else event.content_type,
        headers=marked if has_room else headers,
        message_id=None if delivery.replayed else origin,
        schema_version=None if event.is_system else event.schema_version,
    )
    return Item(delivery.revision, effect, "" if has_room else by)


def path_of_change(delivery: Delivery) -> list[str]:
    """The clusters that the change of a key has been in, before this one."""
    cause = delivery.event.causation_id
    if isinstance(cause, str) and cause.startswith(f"{PATH} "):
        return cause.split()[1:]
    return []


def is_told(delivery: Delivery) -> bool:
    """Whether the event itself says what the key is since then. One that comes again does not: the
    key may have changed since."""
    is_written = delivery.topic == _WRITTEN
    return not delivery.replayed and (not is_written or delivery.event.value is not None)


def change(delivery: Delivery, read: Mapping[str, Stored | None], now_ms: int) -> Effect | None:
    """What happened to a key, for the target; `read` has those of which the event says too little.

    A key that has expired ends there by its own time. To delete it might hit one that was written
    anew where it came from.
    """
    key = str(delivery.event.key)
    if not is_told(delivery):
        stored = read[key]
        return delete(key) if stored is None else kept(stored, now_ms)
    if delivery.topic == _DELETED:
        return delete(key)
    if delivery.topic == _EXPIRED:
        return None
    value, expires_ms = delivery.event.value, delivery.event.data[4]
    assert value is not None, "it is told"
    return _put(key, value, expires_ms, now_ms)


def kept(stored: Stored, now_ms: int) -> Effect:
    """A key as it is, with what is left of its time."""
    return _put(stored.key, stored.value or b"", stored.expires_ms, now_ms)


def missing(here: Iterable[Stored], there: Mapping[str, Stored], now_ms: int) -> Iterator[Effect]:
    """What makes keys of the target like those here: nothing for those that are."""
    for each in here:
        if each.key.startswith(OWN_KEYS):
            continue
        other = there.get(each.key)
        if other is None or other.value != each.value or not _end_alike(other, each):
            yield kept(each, now_ms)


def _end_alike(one: Stored, other: Stored) -> bool:
    if one.expires_ms is None or other.expires_ms is None:
        return one.expires_ms is other.expires_ms
    return abs(one.expires_ms - other.expires_ms) < _ALIKE_MS


def is_mirrored(delivery: Delivery, prefix: str) -> bool:
    """Whether a delivery is of a key below the prefix, and of no note of a cluster."""
    key = delivery.event.key or ""
    return key.startswith(prefix) and not key.startswith(OWN_KEYS)


def _body(event: Event, cluster_id: str) -> bytes:
    """The payload. A value that JSON makes too large for one is left out, as by a rule of
    capture."""
    _, body = publisher.binary_cloud_event(event, cluster_id)
    if len(body) <= PAYLOAD_BYTES_MAX or event.topic != _WRITTEN:
        return body
    value, *others = event.data[:5]
    _, size, digest = event.data[5] if len(event.data) > 5 else (NONE, len(value), None)
    lean = event._replace(data=(None, *others, (NONE, size, digest)))
    return publisher.binary_cloud_event(lean, cluster_id)[1]


def _put(key: str, value: bytes, expires_ms: int | None, now_ms: int) -> Effect:
    if expires_ms is None:
        return put(key, value)
    left_ms = expires_ms - now_ms
    return put(key, value, ttl_ms=left_ms) if left_ms > 0 else delete(key)


def _topic(topic: str, target: str | None) -> str:
    if target is None:
        return topic
    return f"{target[:-1]}{topic}" if target.endswith(".>") else target
