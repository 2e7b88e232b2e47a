"""Events: the stable storage format, and the view that readers get.

An event is stored as the msgpack array `[topic, key, data, meta]`:
- `topic`: the integer code of a system topic (see below), or a user topic as a string.
- `key`: a string or nil.
- `data`: an array whose layout depends on the topic (see `SYSTEM_TOPICS`). New fields are only ever
  appended. A user event has `[payload bytes, content type | nil, headers map | nil]`, followed by
  the schema version if one was given.
- `meta`: nil or `[actor, correlation id, causation id, hops, traceparent, source]`, without
  trailing nils. An integer id is the revision of an event in this cluster. See also sources.py.

The revision, time, log index and ordinal are not stored with the event. They come from its batch.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeVar, cast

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
    # [value | nil, create_revision, version, previous_revision (0 for a new key), expires_ms | nil]
    # If a capture rule keeps part or all of the value out of the log, these follow:
    # [mode, size of the value, its SHA-256 in hexadecimal | nil]
    KV_WRITE_COMMITTED: "hooks.kv.write_committed",
    # [previous_revision, version]
    KV_DELETE_COMMITTED: "hooks.kv.delete_committed",
    # [previous_revision, version, expires_ms]
    KV_TTL_EXPIRED: "hooks.kv.ttl_expired",
    # [new_leader, previous_leader | nil, term, voters, learners]
    CLUSTER_LEADER_ELECTED: "hooks.cluster.leader_elected",
    # [voters, learners, affected_node, added_voter | added_learner | removed | promoted]
    CLUSTER_MEMBERSHIP_CHANGED: "hooks.cluster.membership_changed",
    # [node, address, role]
    CLUSTER_NODE_ADDED: "hooks.cluster.node_added",
    # [node]
    CLUSTER_NODE_REMOVED: "hooks.cluster.node_removed",
    # [first remaining revision, [group that had not read the removed events, ...]]
    SYSTEM_RETENTION_CAPPED: "hooks.system.retention_capped",
    # [node, index, term, size_bytes]
    SYSTEM_SNAPSHOT_CREATED: "hooks.system.snapshot_created",
    # [node, index, term, size_bytes, source node | nil]
    SYSTEM_SNAPSHOT_INSTALLED: "hooks.system.snapshot_installed",
    # [node, damage, source node]
    SYSTEM_STATE_REPAIRED: "hooks.system.state_repaired",
    # [node, previous state, current state, reason]
    SYSTEM_HEALTH_CHANGED: "hooks.system.health_changed",
    # [node, software version, uid of the data directory]
    SYSTEM_NODE_STARTED: "hooks.system.node_started",
    # [node, reason]
    SYSTEM_NODE_STOPPED: "hooks.system.node_stopped",
    # [node, accepted, [change, ...], [problem, ...]]
    SYSTEM_CONFIG_RELOADED: "hooks.system.config_reloaded",
    # [name, value, actor | nil]
    SYSTEM_SETTINGS_CHANGED: "hooks.system.settings_changed",
    # [handler, version, node, registered | changed | back]
    HOOK_REGISTERED: "hooks.hook.registered",
    # [handler, revision, topic, key | nil, attempts, error, node | nil, dead_letter | skipped]
    HOOK_FAILED: "hooks.hook.failed",
    # [handler, reason | nil]
    HOOK_DISABLED: "hooks.hook.disabled",
    # [handler]
    HOOK_ENABLED: "hooks.hook.enabled",
    # [handler, node | nil]
    HOOK_REMOVED: "hooks.hook.removed",
    # [handler, node, problem]
    HOOK_LOAD_FAILED: "hooks.hook.load_failed",
    # [handler, revision, topic, key | nil, attempts, events, node | nil, duration_ms]
    HOOK_EXECUTED: "hooks.hook.executed",
    # [group, revision of the replayed event]
    GROUP_EVENT_REPLAYED: "hooks.group.event_replayed",
    # [group, revision, topic, data, redrives, wall_ms, meta | nil]: a copy of the event, possibly
    # edited, because the log may no longer have the original. True follows if it is a timer.
    GROUP_EVENT_REDRIVEN: "hooks.group.event_redriven",
    # [group, revision, reason, value | nil, old revision, old value | nil, failures]
    GROUP_KEY_CHANGED: "hooks.group.key_changed",
    # [group, topic, data, timeout_ms]
    GROUP_CALLED: "hooks.group.called",
    # [group, topic, data, name]
    GROUP_TIMER_FIRED: "hooks.group.timer_fired",
    GROUP_RESET: "hooks.group.reset",
    # [queue, id, name]: the id is this event's revision
    JOB_SUBMITTED: "hooks.job.submitted",
    # [queue, id, name, attempt], also for the next two
    JOB_COMPLETED: "hooks.job.completed",
    # ... followed by the error
    JOB_DEAD: "hooks.job.dead",
    JOB_CANCELLED: "hooks.job.cancelled",
    # [queue, id, name]: the job's worker must stop
    JOB_CANCELLING: "hooks.job.cancelling",
    # [queue, id, name, previous queue]
    JOB_MOVED: "hooks.job.moved",
    # [executing node | nil, request, name of its target | nil]; the actor is the caller
    AUDIT_CHANGED: "hooks.audit.changed",
    # [node, principal | nil, grant | nil, requests since the last such event]
    AUDIT_REFUSED: "hooks.audit.refused",
    # [node, handler | nil, commands finished since the last such event, number that failed]
    AUDIT_COMMANDS_RAN: "hooks.audit.commands_ran",
    # [handler, time of the first failure, time when it will be disabled, error]
    WEBHOOK_DISABLING: "hooks.webhook.disabling",
    # [handler, the first revision that it has not read]
    WEBHOOK_ABANDONED: "hooks.webhook.abandoned",
    # [handler, from_revision, to_revision]
    WEBHOOK_GAP: "hooks.webhook.gap",
    # [rule, operation, target, reason, enforce | warn, occurrences since the last such event]
    VETO_REFUSED: "hooks.veto.refused",
    # [rule, set | removed | enabled | disabled, node whose configuration caused it | nil]
    VETO_CHANGED: "hooks.veto.changed",
    # [request, its target | nil, reason]; the actor is the caller that overrode the rules
    VETO_OVERRIDDEN: "hooks.veto.overridden",
    # [lock | semaphore | election, name, token, holder's key, its actor | nil, value | nil], also
    # for the next two; the event's key is the name
    LOCK_ACQUIRED: "hooks.lock.acquired",
    LOCK_RELEASED: "hooks.lock.released",
    # ... followed by the reason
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
        return bytes(self._published(0))

    @property
    def content_type(self) -> str | None:
        """The content type given by the publisher."""
        return cast(str | None, self._published(1))

    @property
    def headers(self) -> dict[str, str]:
        """The headers given by the publisher."""
        return self._published(2) or {}

    @property
    def schema_version(self) -> str | None:
        """The schema version given by the publisher."""
        return cast(str | None, self._published(3))

    @property
    def value(self) -> bytes | None:
        """The value written to the key, or None if there is none or it was not captured in full."""
        is_whole = self.topic == SYSTEM_TOPICS[KV_WRITE_COMMITTED] and not any(self.data[5:])
        return self.data[0] if is_whole else None

    @property
    def is_erased(self) -> bool:
        """True if an administrator has erased the written value or the published payload."""
        if self.topic == SYSTEM_TOPICS[KV_WRITE_COMMITTED]:
            return any(captured and captured[0] == ERASED for captured in self.data[5:6])
        return len(self.data) > 1 and self.data[1] == ERASED_TYPE and self.data[0] == b""

    def _published(self, position: int) -> Any:
        if self.is_system:
            raise AttributeError(
                f"{self.topic} is a system event: it has named fields and no payload"
            )
        return self.data[position] if position < len(self.data) else None


E = TypeVar("E", bound=Event)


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


def decode_next(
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
