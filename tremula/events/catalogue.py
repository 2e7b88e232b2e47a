"""The catalogue of system event types, and checks for patterns that match none of them.

The catalogue is complete: every topic below `hooks.` in a log is listed here, or was written by a
newer release.
"""

from collections.abc import Mapping
from typing import Any, Final

from tremula.events.event import SYSTEM_TOPICS
from tremula.events.output import OUTPUT_EVENT
from tremula.events.schema import DIALECT, EventType, Field
from tremula.events.topics import Pattern, did_you_mean, validate_pattern

VERSION: Final = 9  # incremented for every type or field added to the catalogue

# A trigger is a separate event that names the topic it imitates (see
# `tremula/runtime/api/delivery.py`). It is stored under its name instead of a code, because it
# predates the codes for hook topics.
TRIGGERED: Final = "hooks.hook.triggered"
TRIGGERED_TOPIC_HEADER: Final = "triggered-topic"

# Handling an event below this prefix is not reported, because the report would be another one.
HOOK_TOPIC_PREFIX: Final = "hooks.hook."
AUDIT_TOPIC_PREFIX: Final = "hooks.audit."

_KEY: Final = Field("string", "The key.")
_REVISION_BEFORE: Final = Field("integer", "The key's previous revision.")
_LEASE: Final = Field("string|null", "The lease whose end deleted the key, in hexadecimal.")
_NODE: Final = Field("string", "The node's name.")
_HANDLER: Final = Field("string", "The handler's name.")
_VOTERS: Final = Field("array", "The names of the voters.", items="string")
_LEARNERS: Final = Field("array", "The names of the learners.", items="string")
_JOB_FIELDS: Final = {
    "queue": Field("string", "The queue."),
    "id": Field("integer", "The job id, which is the revision of its submission."),
    "name": Field("string", "Its name."),
}
_ATTEMPT: Final = Field("integer", "How many attempts were counted.")
_HOLDER: Final = {
    "kind": Field("string", "What is held.", ("lock", "semaphore", "election")),
    "name": Field("string", "The name of the lock, semaphore or election."),
    "token": Field("integer", "The holder's fencing token."),
    "holder_key": Field("string", "The holder's key: the name, a slash and its lease."),
    "holder": Field("string|null", "The principal that acquired it."),
    "value": Field(
        "string|null", "The holder's value, unless a capture rule or its size omits it."
    ),
    "value_encoding": Field("string|null", "How `value` encodes the bytes.", ("utf-8", "base64")),
}
_LOSSES: Final = ("lease_expired", "lease_revoked", "deleted", "overwritten")

_TYPES: Final = (
    EventType(
        "hooks.kv.write_committed",
        "A key was written, by a put, a batch or a transaction.",
        {
            "key": _KEY,
            "value": Field("string|null", "The value, or the part that its capture rule keeps."),
            "value_encoding": Field(
                "string|null", "How `value` encodes the bytes.", ("utf-8", "base64")
            ),
            "value_size_bytes": Field("integer", "The size of the written value; 0 if erased."),
            "is_create": Field("boolean", "Whether the key did not exist before."),
            "version": Field("integer", "The number of puts to this key; 1 if it is new."),
            "create_revision": Field("integer", "The revision at which the key was created."),
            "previous_revision": Field(
                "integer|null", "The key's previous revision, if it existed."
            ),
            "expires_ms": Field(
                "integer|null", "When it expires, in milliseconds on the cluster's wall clock."
            ),
            "value_capture": Field(
                "string",
                "How much of the value is kept, by the key's capture rule or after an erasure.",
                ("full", "truncated", "hash", "none", "erased"),
            ),
            "value_sha256": Field(
                "string|null", "SHA-256 of the whole value in hex, for `hash` and `truncated`."
            ),
        },
        version=2,
    ),
    EventType(
        "hooks.kv.delete_committed",
        "A key was deleted. Deleting a key that does not exist emits no event.",
        {
            "key": _KEY,
            "existed": Field("boolean", "Always true."),
            "previous_revision": _REVISION_BEFORE,
            "version": Field("integer", "The number of puts to the key."),
            "reason": Field("string", "Why the key was deleted.", ("deleted", "lease_revoked")),
            "lease": _LEASE,
        },
        version=2,
    ),
    EventType(
        "hooks.kv.ttl_expired",
        "A key was removed because its TTL or its lease expired on the cluster's clock.",
        {
            "key": _KEY,
            "previous_revision": _REVISION_BEFORE,
            "version": Field("integer", "The number of puts to the key."),
            "expires_ms": Field("integer", "When it expired."),
            "reason": Field("string", "What expired.", ("ttl_expired", "lease_expired")),
            "lease": _LEASE,
        },
        version=2,
    ),
    EventType(
        "hooks.cluster.leader_elected",
        "A node became leader; once per term that had a leader.",
        {
            "new_leader": Field("string", "The node that leads in this term."),
            "previous_leader": Field("string|null", "The previous leader, if there was one."),
            "term": Field("integer", "The term."),
            "voters": _VOTERS,
            "learners": _LEARNERS,
        },
    ),
    EventType(
        "hooks.cluster.membership_changed",
        "The set of voters or learners changed.",
        {
            "voters": _VOTERS,
            "learners": _LEARNERS,
            "affected_node": Field("string", "The node that the change applies to."),
            "change_type": Field(
                "string",
                "The kind of change.",
                ("added_learner", "added_voter", "promoted", "removed", "moved"),
            ),
        },
    ),
    EventType(
        "hooks.cluster.node_added",
        "A node became a member of the cluster.",
        {
            "node": _NODE,
            "address": Field("string", "Its peer address."),
            "role": Field("string", "Its initial role.", ("learner", "voter")),
        },
    ),
    EventType(
        "hooks.cluster.node_removed",
        "A node is no longer a member of the cluster.",
        {"node": _NODE},
    ),
    EventType(
        "hooks.system.retention_capped",
        "The log's size cap deleted events that a protected group had not processed.",
        {
            "first_revision": Field("integer", "The oldest remaining revision."),
            "groups": Field("array", "The groups that lost events.", items="string"),
        },
    ),
    EventType(
        "hooks.system.snapshot_created",
        "A node made its state durable and compacted its Raft log.",
        {
            "node": _NODE,
            "index": Field("integer", "The Raft log is compacted up to this index."),
            "term": Field("integer", "The term of the entry at that index."),
            "size_bytes": Field("integer", "The size of the state."),
        },
    ),
    EventType(
        "hooks.system.snapshot_installed",
        "A node that lagged too far installed a snapshot from another node.",
        {
            "node": _NODE,
            "index": Field("integer", "The last log index in the snapshot."),
            "term": Field("integer", "The term of the entry at that index."),
            "size_bytes": Field("integer", "The size of the snapshot."),
            "from": Field("string|null", "The node that sent it, if known."),
        },
    ),
    EventType(
        "hooks.system.state_repaired",
        "A node replaced its damaged state with a snapshot that a majority had confirmed.",
        {
            "node": _NODE,
            "damage": Field("string", "What the node had found."),
            "from": Field("string", "The node that sent the snapshot."),
        },
    ),
    EventType(
        "hooks.system.health_changed",
        "A member became unreachable for the leader, or reachable again.",
        {
            "node": _NODE,
            "previous": Field("string", "The previous state.", ("healthy", "unreachable")),
            "current": Field("string", "The new state.", ("healthy", "unreachable")),
            "reason": Field("string|null", "What the leader observed."),
        },
    ),
    EventType(
        "hooks.system.node_started",
        "A node started serving. Handlers with node scope can use this to refresh local state.",
        {
            "node": _NODE,
            "version": Field("string", "The release that it runs."),
            "uid": Field("string", "The uid of its data directory."),
        },
    ),
    EventType(
        "hooks.system.node_stopped",
        "A node is shutting down cleanly. A crash emits no event.",
        {"node": _NODE, "reason": Field("string|null", "Why it stops.")},
    ),
    EventType(
        "hooks.system.config_reloaded",
        "A node reloaded its configuration.",
        {
            "node": _NODE,
            "accepted": Field("boolean", "Whether the new configuration is active."),
            "changes": Field("array", "What changed.", items="string"),
            "problems": Field("array", "Errors, and changes that need a restart.", items="string"),
        },
    ),
    EventType(
        "hooks.system.settings_changed",
        "A cluster-wide setting changed.",
        {
            "name": Field("string", "The setting."),
            "value": Field("any", "The new value."),
            "actor": Field("string|null", "Who changed it."),
        },
    ),
    EventType(
        TRIGGERED,
        "An event was triggered manually. Handlers get it under the topic that it imitates.",
        {
            "topic": Field("string", "The topic that it imitates."),
            "key": Field("string|null", "The key that was given."),
            "payload": Field("any", "The payload that was given, in base64 if it is not text."),
        },
    ),
    EventType(
        "hooks.hook.registered",
        "A handler was registered, or its policy changed.",
        {
            "handler": _HANDLER,
            "version": Field("integer", "The version of the active policy."),
            "node": Field("string", "The node that registered it."),
            "change": Field(
                "string",
                "Whether the handler is new, has a new policy, or returns after its removal.",
                ("registered", "changed", "back"),
            ),
        },
    ),
    EventType(
        "hooks.hook.failed",
        "A handler ran out of attempts. Not emitted for events under `hooks.hook.`.",
        {
            "handler": _HANDLER,
            "revision": Field("integer", "The event's revision."),
            "topic": Field("string|null", "The event's topic."),
            "key": Field("string|null", "The event's key."),
            "attempts": Field("integer", "The number of attempts."),
            "error": Field("string|null", "The error of the last attempt."),
            "node": Field("string|null", "The node of the last attempt."),
            "verdict": Field(
                "string",
                "What happened to the event. A hook on keys gets a `retry` of the key.",
                ("dead_letter", "skipped", "retry"),
            ),
        },
    ),
    EventType(
        "hooks.hook.executed",
        "A handler with `report_executions` has handled an event, and its effects are committed. "
        "Not emitted for events under `hooks.hook.`.",
        {
            "handler": _HANDLER,
            "revision": Field("integer", "The event's revision, or a batch's newest."),
            "topic": Field("string", "The event's topic."),
            "key": Field("string|null", "The event's key."),
            "attempts": Field("integer", "The number of attempts, including the successful one."),
            "events": Field("integer", "The number of events in the attempt; 1 without batches."),
            "node": Field("string|null", "The node that handled it."),
            "duration_ms": Field("integer", "How long the last attempt took."),
        },
    ),
    EventType(
        "hooks.hook.disabled",
        "A handler was disabled on every node. Its events wait.",
        {"handler": _HANDLER, "reason": Field("string|null", "The reason that was given.")},
    ),
    EventType(
        "hooks.hook.enabled",
        "A handler was enabled on every node.",
        {"handler": _HANDLER},
    ),
    EventType(
        "hooks.hook.removed",
        "No node has this handler any more. Retention does not wait for it.",
        {"handler": _HANDLER, "node": Field("string|null", "The node that had it last.")},
    ),
    EventType(
        "hooks.hook.load_failed",
        "A node cannot load the code of a handler, and runs without it.",
        {
            "handler": Field("string", "The handler, or its module or file."),
            "node": _NODE,
            "problem": Field("string", "What is wrong."),
        },
    ),
    EventType(
        "hooks.group.event_replayed",
        "A replay delivers an earlier event to a consumer group again.",
        {
            "group": Field("string", "The group."),
            "revision": Field("integer", "The revision of the original event."),
        },
    ),
    EventType(
        "hooks.group.event_redriven",
        "A dead letter was redriven to its consumer group.",
        {
            "group": Field("string", "The group."),
            "revision": Field("integer", "The revision of the original event."),
            "topic": Field("string", "Its topic."),
            "data": Field("array", "Its data, including any edits."),
            "redrives": Field("integer", "How often it has been redriven."),
        },
    ),
    EventType(
        "hooks.group.called",
        "A client has called a hook.",
        {
            "group": Field("string", "The hook's consumer group."),
            "topic": Field("string", "The topic under which the hook gets it."),
            "data": Field("array", "The payload, its content type and its headers."),
            "timeout_ms": Field("integer", "How long the call waits for its result."),
        },
    ),
    EventType(
        "hooks.group.timer_fired",
        "A timer of a hook is due.",
        {
            "group": Field("string", "The hook's consumer group."),
            "topic": Field("string", "The topic under which the hook gets it."),
            "data": Field("array", "The payload, its content type and its headers."),
            "name": Field("string", "The name of the timer."),
        },
    ),
    EventType(
        "hooks.group.key_changed",
        "For a hook on keys: a key exists, or was written, deleted or has expired.",
        {
            "group": Field("string", "The hook's consumer group."),
            "key": Field("string|null", "The key, or null if the reader may not see it."),
            "revision": Field("integer", "Grows with each change of the key."),
            "reason": Field(
                "string",
                "Why the hook gets the key.",
                ("existing", "written", "deleted", "expired"),
            ),
            "value": Field("string|null", "The value. For the hook, null means that it is gone."),
            "value_encoding": Field(
                "string|null", "How `value` encodes the bytes.", ("utf-8", "base64")
            ),
            "old_value": Field("string|null", "The value that the hook handled last, if any."),
            "old_value_encoding": Field(
                "string|null", "How `old_value` encodes the bytes.", ("utf-8", "base64")
            ),
            "failures": Field("integer", "How often in a row the hook has failed for this key."),
            "is_old_unknown": Field(
                "boolean", "Whether `old_value` is null because it was erased or not captured."
            ),
        },
    ),
    EventType(
        "hooks.group.reset",
        "A hook on keys with `on_reset` must clear its results, and then gets all keys again.",
        {
            "group": Field("string", "The hook's consumer group."),
            "prefix": Field("string", "Its `keys`."),
        },
    ),
    EventType("hooks.job.submitted", "A job was submitted.", _JOB_FIELDS),
    EventType(
        "hooks.job.completed",
        "A job completed, and its result and effects are committed.",
        {**_JOB_FIELDS, "attempt": _ATTEMPT},
    ),
    EventType(
        "hooks.job.dead",
        "A job ran out of attempts and became a dead letter of its queue.",
        {
            **_JOB_FIELDS,
            "attempt": _ATTEMPT,
            "error": Field("string", "Why the last attempt failed."),
        },
    ),
    EventType(
        "hooks.job.cancelled",
        "A cancelled job has ended.",
        {**_JOB_FIELDS, "attempt": _ATTEMPT},
    ),
    EventType(
        "hooks.job.cancelling",
        "A running job was cancelled, and its worker must stop.",
        _JOB_FIELDS,
    ),
    EventType(
        "hooks.job.moved",
        "A job was moved to another queue.",
        {**_JOB_FIELDS, "previous_queue": Field("string", "The previous queue.")},
    ),
    OUTPUT_EVENT,
    EventType(
        "hooks.audit.changed",
        "The event's actor made an administrative change. Only names are recorded, never values or "
        "secrets.",
        {
            "node": Field("string|null", "The node, if the change was local to one."),
            "request": Field("string", "The request, such as `token.revoke`."),
            "name": Field("string|null", "The affected token, rule, handler or queue."),
        },
    ),
    EventType(
        "hooks.audit.refused",
        "A node refused requests because their sender lacks a grant.",
        {
            "node": _NODE,
            "principal": Field("string|null", "The sender; null if too many to list."),
            "grant": Field(
                "string|null",
                "The missing grant; null if the sender is not authenticated.",
            ),
            "requests": Field("integer", "The number since the last such event."),
        },
    ),
    EventType(
        "hooks.audit.commands_ran",
        "A handler's commands ran on a node. Not emitted for events under `hooks.hook.` or "
        "`hooks.audit.`.",
        {
            "node": _NODE,
            "handler": Field("string|null", "The handler; null if too many to list."),
            "commands": Field("integer", "The number since the last such event."),
            "failed": Field("integer", "How many of them failed."),
        },
    ),
    EventType(
        "hooks.webhook.disabling",
        "A receiver keeps failing. Its webhook will be disabled unless an attempt succeeds.",
        {
            "handler": _HANDLER,
            "since_ms": Field("integer", "When the failures began."),
            "until_ms": Field("integer", "The earliest time at which it is disabled."),
            "error": Field("string", "The error of the last attempt."),
        },
    ),
    EventType(
        "hooks.webhook.abandoned",
        "A webhook has been disabled for so long that retention no longer waits for it.",
        {
            "handler": _HANDLER,
            "from_revision": Field("integer", "Its events from this revision on may be deleted."),
        },
    ),
    EventType(
        "hooks.webhook.gap",
        "An abandoned webhook was enabled, and retention has deleted events that it had not read.",
        {
            "handler": _HANDLER,
            "from_revision": Field("integer", "The first revision that it may have missed."),
            "to_revision": Field("integer", "The last revision that it may have missed."),
        },
    ),
    EventType(
        "hooks.veto.refused",
        "A veto rule objected to a request. At most one such event a second for each rule.",
        {
            "rule": Field("string", "The rule's name."),
            "operation": Field(
                "string",
                "The kind of write.",
                ("put", "delete", "publish", "respond", "job", "member"),
            ),
            "about": Field("string", "The key, the topic, the queue or the new member."),
            "reason": Field("string", "The rule's reason."),
            "mode": Field(
                "string", "`enforce` refused the request; `warn` allowed it.", ("enforce", "warn")
            ),
            "times": Field("integer", "How often the rule objected since the last such event."),
        },
    ),
    EventType(
        "hooks.veto.changed",
        "A veto rule was added, changed or removed.",
        {
            "rule": Field("string", "The rule's name."),
            "change": Field(
                "string", "The kind of change.", ("set", "removed", "enabled", "disabled")
            ),
            "node": Field("string|null", "The node that declared it; null for a request."),
        },
    ),
    EventType(
        "hooks.veto.overridden",
        "The event's actor bypassed the veto rules for a request.",
        {
            "request": Field("string", "The request, such as `put`."),
            "about": Field("string|null", "The key, the topic, the queue or the new member."),
            "reason": Field("string", "The reason that the actor gave."),
        },
    ),
    EventType("hooks.lock.acquired", "A lock, semaphore or election has a new holder.", _HOLDER),
    EventType("hooks.lock.released", "A holder released it, or a leader resigned.", _HOLDER),
    EventType(
        "hooks.lock.lost",
        "A holder lost it without releasing it.",
        {**_HOLDER, "reason": Field("string", "What happened to its lease or key.", _LOSSES)},
    ),
)

# All system event types, by topic.
CATALOGUE: Final[Mapping[str, EventType]] = {each.topic: each for each in _TYPES}


def document() -> dict[str, Any]:
    """Return the whole catalogue as JSON data, for `cluster hook events --json`."""
    return {
        "version": VERSION,
        "dialect": DIALECT,
        "events": [
            {
                "topic": event_type.topic,
                "version": event_type.version,
                "summary": event_type.summary,
                "schema": event_type.json_schema(),
            }
            for event_type in CATALOGUE.values()
        ],
    }


def pattern_problem(text: str) -> str | None:
    """Return why a handler with this pattern could never run, or None.

    Only the cluster publishes below `hooks.`, so a pattern there that matches no event type must be
    misspelt. The message suggests the closest spelling.
    """
    problem = validate_pattern(text, None)
    if problem or not text.startswith("hooks."):
        return problem
    matches = Pattern(text).matches
    matched = [topic for topic in CATALOGUE if matches(topic)]
    if matched == [TRIGGERED]:
        return "a triggered event reaches handlers under the topic that it imitates"
    if matched:
        return None
    spellings = list(CATALOGUE)
    for topic in CATALOGUE:
        family = topic.rpartition(".")[0]
        spellings += [f"{family}.*", f"{family}.>"]
    hint = did_you_mean(text, dict.fromkeys(spellings)) or _family_of(text)
    return f'no event type matches "{text}"{hint}'


def publish_problem(text: str) -> str | None:
    """Return why a pattern is not allowed in `publish_topics`, or None.

    The setting filters only system topics, so a list that matches none of them would hide every
    system event from handlers.
    """
    if (problem := pattern_problem(text)) is not None:
        return problem
    if any(map(Pattern(text).matches, CATALOGUE)):
        return None
    return f'"{text}" matches no system topic; user topics are always published'


def _family_of(text: str) -> str:
    """Return a hint that lists the topics in the pattern's family, if that family exists."""
    family = ".".join(text.split(".")[:2]) + "."
    known = [topic for topic in CATALOGUE if topic.startswith(family)]
    return f"; there are {', '.join(known)}" if known else ""


# If the catalogue lacked a topic, handlers for it would be rejected as misspelt.
assert set(CATALOGUE) == {*SYSTEM_TOPICS.values(), TRIGGERED}
