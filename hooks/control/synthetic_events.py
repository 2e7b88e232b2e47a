"""Predict how handlers would treat a synthetic event, which may be only partly specified.

A synthetic event is one that the caller of `cluster hook explain` describes, and is not in the log.
A filter may read something that the caller left out, such as the payload, the key or the publisher.
It is then unknown whether the handler would run, and the response says what that depends on.

`synthetic_delivery` builds the event. `synthetic_row` then makes these checks for one handler:

1. The topic must match the handler's pattern. A system topic must also be in `publish_topics`, the
   cluster's list of the system topics that handlers get.
2. No *clause* of the filter (an operand of its `&&`) may be false.
3. If a clause reads a field that the caller left out, the result is `depends`.
4. A handler that renders a file from a template runs only if the template reads the changed data.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

from hooks import routing
from hooks.conditions.clauses import Read
from hooks.conditions.condition import Condition, condition
from hooks.control.known_handlers import KnownHandler, publish_topics
from hooks.control.stage import Row, Stage, describe_decision, routing_row
from hooks.execution.service import HookService
from hooks.routing import Decision, RoutingVerdict
from tremula.events.event import SYSTEM_TOPICS, VALUE_OR_PAYLOAD, Event
from tremula.events.topics import did_you_mean, is_reserved, validate_topic
from tremula.runtime.api.delivery import (
    JSON_TYPE,
    TRIGGER_HEADER,
    TRIGGER_TOPIC,
    Delivery,
    payload_bytes,
    to_delivery,
)
from tremula.values.rejection import Rejection

ALWAYS_KNOWN_FIELDS: Final = frozenset(("topic", "replayed"))  # known for every synthetic event
UNREAD_BY_TEMPLATE: Final = {
    "stage": Stage.NO_MATCH.value,
    "decision": RoutingVerdict.FILTER.value,
    "because": "the template does not currently read what this event changes",
}


def synthetic_delivery(service: HookService, options: Mapping[str, Any]) -> Delivery | Rejection:
    """Build a synthetic event from the options `topic`, `key` and `payload`.

    An event of a system topic gets the form that `cluster hook trigger` uses: its own topic is
    TRIGGER_TOPIC, and a header names the topic that it imitates.
    """
    topic, key, payload = options.get("topic"), options.get("key"), options.get("payload")
    if problem := validate_topic(topic):
        return Rejection("malformed", problem)
    assert isinstance(topic, str), "it would be a problem otherwise"
    if key is not None and not isinstance(key, str):
        return Rejection("malformed", "key: expected a string or nil")
    if is_reserved(topic) and topic not in (topics := [*SYSTEM_TOPICS.values(), TRIGGER_TOPIC]):
        detail = f'the cluster has no topic "{topic}"{did_you_mean(topic, topics)}'
        return Rejection("unknown_topic", detail)
    try:
        body = payload_bytes(topic, payload)
    except (TypeError, ValueError) as error:
        return Rejection("malformed", f"payload: not JSON: {error}")
    headers = {TRIGGER_HEADER: topic} if is_reserved(topic) else None
    data = (body, JSON_TYPE, headers)
    revision = service.port.revision + 1
    return to_delivery(
        Event(
            revision=revision,
            topic=TRIGGER_TOPIC if is_reserved(topic) else topic,
            key=key,
            data=data,
            actor=None,
            correlation_id=None,
            causation_id=None,
            hops=0,
            traceparent=None,
            wall_ms=0,
            log_index=0,
            ordinal=0,
            size_bytes=len(data[VALUE_OR_PAYLOAD]),
        )
    )


async def synthetic_row(
    service: HookService, handler: KnownHandler, delivery: Delivery, given: Collection[str]
) -> Row:
    """Return what a handler would do with an event. `given` names the specified fields."""
    topics = publish_topics(service)
    decision = await service.router.decide(handler.definition, delivery, topics)
    is_unpublished = decision.kind is not RoutingVerdict.PATTERN and not routing.is_published(
        delivery.topic, topics
    )
    # The event was built like a manual trigger, which bypasses `publish_topics`. A real event would
    # not, so check that here. Handlers that keep a copy of the state are exempt from the setting.
    if is_unpublished and not handler.definition.copies_state:
        decision = Decision(RoutingVerdict.NOT_PUBLISHED, ", ".join(topics))
    clauses = await service.router.clauses(handler.definition, delivery, decision)
    row = routing_row(handler.definition, delivery, decision, clauses, service.port.node)
    if (
        decision.kind in (RoutingVerdict.PATTERN, RoutingVerdict.NOT_PUBLISHED)
        or decision is routing.OTHER_KEY
    ):
        return {**row, "stage": Stage.NO_MATCH.value}
    missing = _unspecified_fields(handler.definition.filter, delivery, given)
    # A clause that reads a missing field has no result.
    row["clauses"] = [
        [text, None if names else result]
        for (text, result), names in zip(row["clauses"], missing, strict=False)
    ]
    if any(result is False for _, result in row["clauses"]):
        because = describe_decision(
            Decision(RoutingVerdict.FILTER, handler.definition.filter),
            delivery.topic,
            row["clauses"],
        )
        no_match = {"stage": Stage.NO_MATCH.value, "decision": RoutingVerdict.FILTER.value}
        return {**row, **no_match, "because": because}
    if any(missing):
        names = dict.fromkeys(name for each in missing for name in each)
        open_clauses = [text for text, result in row["clauses"] if result is None]
        because = (
            f"the event does not specify: {', '.join(names)}; {' and '.join(open_clauses)} decides"
        )
        depends = Stage.DEPENDS.value
        return {**row, "stage": depends, "decision": depends, "because": because}
    is_specified = "key" in given or not delivery.topic.startswith("hooks.kv.")
    if is_specified and service.template_ignores(handler.definition, delivery):
        return {**row, **UNREAD_BY_TEMPLATE}
    stage = Stage.WOULD_RUN if decision.matches else Stage.WOULD_FAIL
    return {**row, "stage": stage.value}


def _unspecified_fields(
    text: str | None, delivery: Delivery, given: Collection[str]
) -> list[list[str]]:
    """Return, for each clause of a filter, the unspecified fields that it reads."""
    known = None if text is None else condition(text)
    if not isinstance(known, Condition):
        return []
    found = [[_required_field(read, delivery) for read in reads] for reads in known.reads()]
    return [
        [name for name in dict.fromkeys(names) if name is not None and name not in given]
        for names in found
    ]


def _required_field(read: Read, delivery: Delivery) -> str | None:
    """Return the field that must be specified for `read` to be known, or None if it always is."""
    if read.variable != "event":
        is_key = read == ("data", "key") and not delivery.triggered  # on a user topic
        return "key" if is_key else "payload"
    # For a system topic, `triggered` only reflects how the synthetic event was built.
    if read.field in ALWAYS_KNOWN_FIELDS or (read.field == "triggered" and not delivery.triggered):
        return None
    return "key" if read.field == "key" else f"event.{read.field}"
