"""Events: the stable storage format, and the view that readers get.

An event is stored as the msgpack array `[topic, key, data, meta]`:
- `topic`: the integer code of a system topic (see below), or a user topic as a string.
- `key`: a string or nil.
- `data`: an array whose layout depends on the topic. New fields are only ever appended. The classes
  below name the positions: `event.data[WriteData.EXPIRES_MS]`. See also key_changes.py. Any other
  topic stores its fields in the order of catalogue.py, which also says what they mean.
- `meta`: nil or `[actor, correlation id, causation id, hops, traceparent, source]`, without
  trailing nils. An integer id is the revision of an event in this cluster. See also sources.py.

The revision, time, log index and ordinal are not stored with the event. They come from its batch.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, cast

import msgpack

KV_WRITE_COMMITTED: Final = 1
KV_DELETE_COMMITTED: Final = 2
KV_TTL_EXPIRED: Final = 3
CLUSTER_LEADER_ELECTED: Final = 10
CLUSTER_MEMBERSHIP_CHANGED: Final = 11
CLUSTER_NODE_ADDED: Final = 12
CLUSTER_NODE_REMOVED: Final = 13
SYSTEM_RETENTION_CAPPED: Final = 20
SYSTEM_SNAPSHOT_CREATED: Final = 21
SYSTEM_SNAPSHOT_INSTALLED: Final = 22
SYSTEM_HEALTH_CHANGED: Final = 23
SYSTEM_NODE_STARTED: Final = 24
SYSTEM_NODE_STOPPED: Final = 25
SYSTEM_CONFIG_RELOADED: Final = 26
SYSTEM_SETTINGS_CHANGED: Final = 27
SYSTEM_STATE_REPAIRED: Final = 28
HOOK_REGISTERED: Final = 30
HOOK_FAILED: Final = 31
HOOK_DISABLED: Final = 32
HOOK_ENABLED: Final = 33
HOOK_REMOVED: Final = 34
HOOK_LOAD_FAILED: Final = 35
HOOK_EXECUTED: Final = 36
GROUP_EVENT_REPLAYED: Final = 40
GROUP_EVENT_REDRIVEN: Final = 41
GROUP_KEY_CHANGED: Final = 42
GROUP_CALLED: Final = 43
GROUP_TIMER_FIRED: Final = 44
GROUP_RESET: Final = 45
JOB_SUBMITTED: Final = 50
JOB_COMPLETED: Final = 51
JOB_DEAD: Final = 52
JOB_CANCELLED: Final = 53
JOB_CANCELLING: Final = 54
JOB_MOVED: Final = 55
JOB_OUTPUT: Final = 56
AUDIT_CHANGED: Final = 60
AUDIT_REFUSED: Final = 61
AUDIT_COMMANDS_RAN: Final = 62
WEBHOOK_DISABLING: Final = 70
WEBHOOK_ABANDONED: Final = 71
WEBHOOK_GAP: Final = 72
VETO_REFUSED: Final = 90
VETO_CHANGED: Final = 91
VETO_OVERRIDDEN: Final = 92
LOCK_ACQUIRED: Final = 100
LOCK_RELEASED: Final = 101
LOCK_LOST: Final = 102

# Codes can never change, because they are stored in the logs of running clusters. Reserved ranges
# start at 20 for hooks.system.*, 30 for hooks.hook.*, 40 for hooks.group.*, 50 for hooks.job.*, 60
# for hooks.audit.*, 90 for hooks.veto.* and 100 for hooks.lock.*.
SYSTEM_TOPICS: Final[dict[int, str]] = {
    KV_WRITE_COMMITTED: "hooks.kv.write_committed",
    KV_DELETE_COMMITTED: "hooks.kv.delete_committed",
    KV_TTL_EXPIRED: "hooks.kv.ttl_expired",
    CLUSTER_LEADER_ELECTED: "hooks.cluster.leader_elected",
    CLUSTER_MEMBERSHIP_CHANGED: "hooks.cluster.membership_changed",
    CLUSTER_NODE_ADDED: "hooks.cluster.node_added",
    CLUSTER_NODE_REMOVED: "hooks.cluster.node_removed",
    SYSTEM_RETENTION_CAPPED: "hooks.system.retention_capped",
    SYSTEM_SNAPSHOT_CREATED: "hooks.system.snapshot_created",
    SYSTEM_SNAPSHOT_INSTALLED: "hooks.system.snapshot_installed",
    SYSTEM_STATE_REPAIRED: "hooks.system.state_repaired",
    SYSTEM_HEALTH_CHANGED: "hooks.system.health_changed",
    SYSTEM_NODE_STARTED: "hooks.system.node_started",
    SYSTEM_NODE_STOPPED: "hooks.system.node_stopped",
    SYSTEM_CONFIG_RELOADED: "hooks.system.config_reloaded",
    SYSTEM_SETTINGS_CHANGED: "hooks.system.settings_changed",
    HOOK_REGISTERED: "hooks.hook.registered",
    HOOK_FAILED: "hooks.hook.failed",
    HOOK_DISABLED: "hooks.hook.disabled",
    HOOK_ENABLED: "hooks.hook.enabled",
    HOOK_REMOVED: "hooks.hook.removed",
    HOOK_LOAD_FAILED: "hooks.hook.load_failed",
    HOOK_EXECUTED: "hooks.hook.executed",
    GROUP_EVENT_REPLAYED: "hooks.group.event_replayed",
    GROUP_EVENT_REDRIVEN: "hooks.group.event_redriven",
    GROUP_KEY_CHANGED: "hooks.group.key_changed",
    GROUP_CALLED: "hooks.group.called",
    GROUP_TIMER_FIRED: "hooks.group.timer_fired",
    GROUP_RESET: "hooks.group.reset",
    JOB_SUBMITTED: "hooks.job.submitted",
    JOB_COMPLETED: "hooks.job.completed",
    JOB_DEAD: "hooks.job.dead",
    JOB_CANCELLED: "hooks.job.cancelled",
    JOB_CANCELLING: "hooks.job.cancelling",
    JOB_MOVED: "hooks.job.moved",
    JOB_OUTPUT: "hooks.job.output",
    AUDIT_CHANGED: "hooks.audit.changed",
    AUDIT_REFUSED: "hooks.audit.refused",
    AUDIT_COMMANDS_RAN: "hooks.audit.commands_ran",
    WEBHOOK_DISABLING: "hooks.webhook.disabling",
    WEBHOOK_ABANDONED: "hooks.webhook.abandoned",
    WEBHOOK_GAP: "hooks.webhook.gap",
    VETO_REFUSED: "hooks.veto.refused",
    VETO_CHANGED: "hooks.veto.changed",
    VETO_OVERRIDDEN: "hooks.veto.overridden",
    LOCK_ACQUIRED: "hooks.lock.acquired",
    LOCK_RELEASED: "hooks.lock.released",
    LOCK_LOST: "hooks.lock.lost",
}

# What erasure leaves (cluster/features/erasure/events.py). A key's write event has the capture mode
# ERASED, a published event or a job has an empty payload of ERASED_TYPE, and an error becomes
# ERASED_TEXT.
ERASED: Final = "erased"
ERASED_TYPE: Final = "application/vnd.tremula.erased"
ERASED_TEXT: Final = "[erased]"

_SOURCE_LENGTH_MAX: Final = 1_024  # characters, which suffice for the names of a queue and a job

Identifier = int | str
Meta = Sequence[Any]  # as described above


# The positions are plain integers, so that reading a field needs no call and no copy. An optional
# field may be absent: read it with `optional_field`.
class PublishedData:
    """A user event, a trigger, or a job as its worker receives it."""

    PAYLOAD, CONTENT_TYPE, HEADERS = range(3)  # the last two may be nil
    SCHEMA_VERSION = 3  # optional; only in an event
    BEGUN = 3  # optional; only in the job of a workflow: the result of `workflow.begin`


class WriteData:
    """hooks.kv.write_committed. The previous revision of a new key is 0."""

    VALUE, CREATE_REVISION, VERSION, PREVIOUS_REVISION, EXPIRES_MS = range(5)
    CAPTURE = 5  # optional: a `CaptureData`, if the value is cut short or nil


VALUE_OR_PAYLOAD: Final = 0  # for code that reads both kinds of event


class CaptureData:
    """Why the log lacks part or all of a written value. The hash is hexadecimal or nil."""

    MODE, SIZE_BYTES, SHA256 = range(3)


class DeleteData:
    """hooks.kv.delete_committed."""

    PREVIOUS_REVISION, VERSION = range(2)
    LEASE = 2  # optional


class ExpiryData:
    """hooks.kv.ttl_expired."""

    PREVIOUS_REVISION, VERSION, EXPIRES_MS = range(3)
    LEASE = 3  # optional


class ElectionData:
    """hooks.cluster.leader_elected."""

    NEW_LEADER, PREVIOUS_LEADER, TERM, VOTERS, LEARNERS = range(5)


class MembershipData:
    """hooks.cluster.membership_changed."""

    VOTERS, LEARNERS, AFFECTED_NODE, CHANGE_TYPE = range(4)


class RetentionCapData:
    """hooks.system.retention_capped."""

    FIRST_REVISION, GROUPS = range(2)


class SettingData:
    """hooks.system.settings_changed."""

    NAME, VALUE, ACTOR = range(3)


class HandlerData:
    """The start of hooks.webhook.*, and of hooks.hook.* except a trigger."""

    HANDLER = 0


class RegisteredData(HandlerData):
    """hooks.hook.registered."""

    VERSION, NODE, CHANGE = range(1, 4)


class FailedData(HandlerData):
    """hooks.hook.failed."""

    REVISION, TOPIC, KEY, ATTEMPTS, ERROR, NODE, VERDICT = range(1, 8)


class ExecutedData(HandlerData):
    """hooks.hook.executed."""

    REVISION, TOPIC, KEY, ATTEMPTS, EVENTS, NODE, DURATION_MS = range(1, 8)


class DisabledData(HandlerData):
    """hooks.hook.disabled."""

    REASON = 1


class DisablingData(HandlerData):
    """hooks.webhook.disabling."""

    SINCE_MS, UNTIL_MS, ERROR = range(1, 4)


class GroupData:
    """The start of hooks.group.*."""

    GROUP = 0


class ReplayData(GroupData):
    """hooks.group.event_replayed, and the start of a redrive and of a key change."""

    REVISION = 1  # of the original


class RedriveData(ReplayData):
    """hooks.group.event_redriven: a copy, possibly edited, as the log may lose the original."""

    TOPIC, DATA, REDRIVES, WALL_MS, META = range(2, 7)
    IS_TIMER = 7  # optional


class CarrierData(GroupData):
    """hooks.group.called and hooks.group.timer_fired, which carry a `PublishedData`."""

    TOPIC, DATA = range(1, 3)
    TIMEOUT_MS = 3  # only in a call
    NAME = 3  # only in a timer


class JobData:
    """hooks.job.*."""

    QUEUE, ID, NAME = range(3)
    PREVIOUS_QUEUE = 3  # only if it has moved
    ATTEMPT = 3  # only if it has ended
    ERROR = 4  # only if it is dead


class AuditData:
    """hooks.audit.changed."""

    NODE, REQUEST, NAME = range(3)


class RefusalData:
    """hooks.veto.refused."""

    RULE, OPERATION, ABOUT, REASON, MODE, TIMES = range(6)


class OverrideData:
    """hooks.veto.overridden."""

    REQUEST, ABOUT, REASON = range(3)


class LockData:
    """hooks.lock.*. The event's key is the name."""

    KIND, NAME, TOKEN, HOLDER_KEY, HOLDER, VALUE = range(6)
    REASON = 6  # only if it is lost


def optional_field(data: Sequence[Any], position: int) -> Any:
    """Return a field of an event's data, or None if the data ends before it."""
    return data[position] if position < len(data) else None


def with_field(data: Sequence[Any], position: int, value: object) -> tuple[Any, ...]:
    """Return an event's data with one field replaced. It keeps the fields of newer releases."""
    return (*data[:position], value, *data[position + 1 :])


class Event(NamedTuple):
    """A committed event. It is identical for every reader on every node.

    This is a named tuple because it is built once per event and reader, and a frozen dataclass of
    this size takes three times as long to build.
    """

    revision: int  # its position in the event log
    topic: str  # its type, such as "orders.created"
    key: str | None  # its subject, which determines the order of delivery
    data: tuple[Any, ...]  # the raw fields (docs/reference/protocol-events.md)
    actor: str | None  # the principal that caused it
    correlation_id: Identifier | None  # the same for all events of one chain
    causation_id: Identifier | None  # the id or revision of its cause
    hops: int  # the length of the handler chain that led to it
    traceparent: str | None  # the W3C trace context
    wall_ms: int  # the Unix time of its log entry
    log_index: int  # the position of that entry in the Raft log
    ordinal: int  # position among the events of its log entry
    size_bytes: int  # stored size, which counts towards a reader's byte limits

    @property
    def is_system(self) -> bool:
        """True for system events, False for events that users published."""
        return self.topic.startswith("hooks.")

    @property
    def payload(self) -> bytes:
        """The published bytes. System events have named fields instead."""
        return bytes(self._published(PublishedData.PAYLOAD))

    @property
    def content_type(self) -> str | None:
        """The content type given by the publisher."""
        return cast(str | None, self._published(PublishedData.CONTENT_TYPE))

    @property
    def headers(self) -> dict[str, str]:
        """The headers given by the publisher."""
        return self._published(PublishedData.HEADERS) or {}

    @property
    def schema_version(self) -> str | None:
        """The schema version given by the publisher."""
        return cast(str | None, self._published(PublishedData.SCHEMA_VERSION))

    @property
    def value(self) -> bytes | None:
        """The value written to the key, or None if there is none or it was not captured in full."""
        is_write = self.topic == SYSTEM_TOPICS[KV_WRITE_COMMITTED]
        is_whole = is_write and not any(self.data[WriteData.CAPTURE :])
        return self.data[WriteData.VALUE] if is_whole else None

    @property
    def is_erased(self) -> bool:
        """True if an administrator has erased the written value or the published payload."""
        if self.topic == SYSTEM_TOPICS[KV_WRITE_COMMITTED]:
            capture = optional_field(self.data, WriteData.CAPTURE)
            return bool(capture and capture[CaptureData.MODE] == ERASED)
        return (
            len(self.data) > PublishedData.CONTENT_TYPE
            and self.data[PublishedData.CONTENT_TYPE] == ERASED_TYPE
            and self.data[PublishedData.PAYLOAD] == b""
        )

    def _published(self, position: int) -> Any:
        if self.is_system:
            raise AttributeError(
                f"{self.topic} is a system event: it has named fields and no payload"
            )
        return self.data[position] if position < len(self.data) else None


def array_header(count: int) -> bytes:
    """Return the msgpack header for an array of `count` items."""
    if count < 16:
        return bytes((0x90 | count,))
    if count < 65_536:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")


def decode(
    blob: bytes, first_revision: int, log_index: int, wall_ms: int, skip: int, events_max: int
) -> list[Event]:
    """Decode at most `events_max` events of a batch, skipping its first `skip` positions.

    A position that holds nil belonged to an event that retention removed.
    """
    unpacker = msgpack.Unpacker(use_list=False, strict_map_key=False, max_buffer_size=len(blob))
    unpacker.feed(blob)
    count = unpacker.read_array_header()
    for _ in range(min(skip, count)):
        unpacker.skip()
    ordinals = range(skip, count if events_max > 0 else 0)
    return decode_next(Event, unpacker, ordinals, first_revision, log_index, wall_ms, events_max)


def decode_next[E: Event](
    kind: type[E],
    unpacker: msgpack.Unpacker,
    ordinals: Iterable[int],
    first_revision: int,
    log_index: int,
    wall_ms: int,
    events_max: int,
) -> list[E]:
    """Decode the next stored events as those at `ordinals` of a batch. Hot path."""
    events: list[E] = []
    add, tell = events.append, unpacker.tell
    new = tuple.__new__  # a third of the cost of calling the class
    end = tell()
    previous_meta = actor = correlation_id = causation_id = traceparent = None
    hops = 0
    for ordinal, stored in zip(ordinals, unpacker, strict=False):
        start, end = end, tell()
        if stored is None:
            continue
        topic, key, data, meta = stored
        if topic.__class__ is int:
            topic = SYSTEM_TOPICS.get(topic) or topic_name(topic)
        if meta != previous_meta:  # the events of one request share it
            previous_meta = meta
            actor, correlation_id, causation_id, hops, traceparent = expand_meta(meta)
        fields = (
            first_revision + ordinal, topic, key, tuple(data), actor, correlation_id, causation_id,
            hops, traceparent, wall_ms, log_index, ordinal, end - start,
        )  # fmt: skip
        add(new(kind, fields))
        if len(events) >= events_max:
            break
    return events


def topic_name(topic: int | str) -> str:
    """Return the name of a stored topic, which may be an integer code."""
    if isinstance(topic, str):
        return topic
    # An unknown code was written by a newer release. The event is still valid.
    return SYSTEM_TOPICS.get(topic) or f"hooks.unknown.{topic}"


def expand_meta(
    meta: Meta | None,
) -> tuple[str | None, Identifier | None, Identifier | None, int, str | None]:
    """Return the first five fields of a stored meta, padding missing ones."""
    if meta is None:
        return None, None, None, 0, None
    if len(meta) == 1:  # the common case: no tracing fields
        return meta[0], None, None, 0, None
    if len(meta) > 4:  # an effect
        return meta[0], meta[1], meta[2], meta[3] or 0, meta[4]
    fields = [*meta, None, None, None, None, None]
    return fields[0], fields[1], fields[2], fields[3] or 0, fields[4]


def compress_meta(
    actor: str | None,
    correlation_id: Identifier | None,
    causation_id: Identifier | None,
    hops: int,
    traceparent: str | None,
    source: str | None = None,
) -> list[Any] | None:
    """Return the stored form of a meta: no trailing nils, and None if all fields are nil."""
    fields = [actor, correlation_id, causation_id, hops or None, traceparent, source]
    while fields and fields[-1] is None:
        fields.pop()
    return fields or None


def is_source(item: object) -> bool:
    """Return whether a meta may have this as its source."""
    return type(item) is str and 0 < len(item) <= _SOURCE_LENGTH_MAX
