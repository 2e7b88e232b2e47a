"""The replicated operation that triggers handlers manually.

`hook.trigger [topic, key, payload, content_type]` appends one event that imitates an event of
`topic`. Handlers get it through their groups like any other event, so each runs once per cluster,
with the usual retries, dead letters and effects. The operation is deterministic and never raises on
bad input.
"""

from typing import Any

import apsw

from hooks.configuration.definition import GROUP_PREFIX, NODE_SEPARATOR
from hooks.replicated import registrations
from pubsub import group_reads
from pubsub.apply import Apply
from pubsub.consumer_groups import sleeping
from tremula.events.event import SYSTEM_TOPICS
from tremula.events.topics import compiled, did_you_mean, is_reserved, validate_topic
from tremula.runtime.api.delivery import JSON_TYPE, TRIGGER_HEADER, TRIGGER_TOPIC
from tremula.values.rejection import Rejection

KEY_BYTES_MAX = 1024  # the same as for any key
PAYLOAD_BYTES_MAX = 1024 * 1024  # the same as for any event
CONTENT_TYPE_BYTES_MAX = 256  # the same as for any event


def trigger(
    apply: Apply, topic: Any, key: Any, payload: Any, content_type: Any = JSON_TYPE
) -> list[Any] | Rejection:
    """Append the event, and return `[revision, names of the matching handlers]`.

    `payload` is as for a publish, and is UTF-8 JSON for a system topic. It is not parsed here. The
    operation is rejected if no handler would get the event.
    """
    problem = validate_topic(topic)
    if problem:
        return Rejection("malformed", problem)
    if is_reserved(topic) and topic not in SYSTEM_TOPICS.values():
        hint = did_you_mean(topic, SYSTEM_TOPICS.values())
        return Rejection("unknown_topic", f'the cluster has no topic "{topic}"{hint}')
    if key is not None and (not isinstance(key, str) or len(key.encode()) > KEY_BYTES_MAX):
        return Rejection(
            "malformed", f"key: expected a string of at most {KEY_BYTES_MAX} bytes or nil"
        )
    if not isinstance(payload, bytes) or len(payload) > PAYLOAD_BYTES_MAX:
        return Rejection("malformed", f"payload: expected at most {PAYLOAD_BYTES_MAX} bytes")
    if content_type is not None and (
        not isinstance(content_type, str) or len(content_type.encode()) > CONTENT_TYPE_BYTES_MAX
    ):
        detail = f"content type: expected a string of at most {CONTENT_TYPE_BYTES_MAX} bytes or nil"
        return Rejection("malformed", detail)
    find = matching_handlers if apply.version > 1 else _of_groups
    handlers = find(apply.connection, topic)
    # Add the webhooks that run only on demand. `find` covers the other, resident handlers.
    if sleepers := [name.removeprefix(GROUP_PREFIX) for name in sleeping.matching(apply, topic)]:
        handlers = sorted({*handlers, *sleepers})
    if not handlers:
        return Rejection("no_handler", f'no handler of this cluster matches "{topic}"')
    data = [payload, content_type, {TRIGGER_HEADER: topic}]
    return [apply.emit(TRIGGER_TOPIC, key, data, apply.meta), handlers]


def matching_handlers(connection: apsw.Connection, topic: str) -> list[str]:
    """Return the names of the resident handlers, on any node, whose registered pattern matches.

    Disabled handlers are included, because the event waits for them. A group that predates handler
    registration is matched by its own pattern.
    """
    known = registrations.load_resident(connection)
    matching = {
        name: None
        for name, handler in known.items()
        if not handler.removed and compiled(handler.policy["pattern"]).matches(topic)
    }
    for group in _of_groups(connection, topic):
        name = group.partition(NODE_SEPARATOR)[0]
        if name not in known:
            matching[name] = None
    return sorted(matching)


def _of_groups(connection: apsw.Connection, topic: str) -> list[str]:
    """Return the handler groups whose pattern matches, without their prefix."""
    return [
        name.removeprefix(GROUP_PREFIX)
        for name, pattern in group_reads.patterns(connection).items()
        if name.startswith(GROUP_PREFIX) and compiled(pattern).matches(topic)
    ]
