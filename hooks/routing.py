"""Decide whether an event is for a handler. Routing, `explain` and `test` all use this module.

The decision is a pure function of the handler's replicated policy, the replicated settings and the
event. Every node therefore gets the same result at any time, even for old events.

There are two steps. `decide_topic` checks the handler's pattern, and the cluster's setting
`publish_topics`, which lists the system topics that handlers may get. `decide_filter` then
evaluates the handler's CEL condition.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. It gets only
the change events that the cluster creates for it, beginning with a *pass* over the existing keys.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from itertools import chain
from typing import NamedTuple

from hooks.conditions.condition import Condition, ConditionFailed, condition
from hooks.configuration.definition import HandlerDefinition
from tremula.events.topics import OUTPUT_TOPIC, compiled, is_reserved
from tremula.runtime.api.delivery import Delivery


class RoutingVerdict(StrEnum):
    """The outcome of routing an event to a handler."""

    MATCH = "match"
    PATTERN = "pattern"  # the handler's pattern does not match the topic
    NOT_PUBLISHED = "not_published"  # `publish_topics` hides the topic from handlers
    FILTER = "filter"  # the handler's condition is false
    ERROR = "error"  # the condition could not be evaluated: a failed attempt, not a mismatch


class Decision(NamedTuple):
    """Whether an event is for a handler, and why."""

    kind: RoutingVerdict
    detail: str | None = None  # the pattern, the topics, the condition or its error

    @property
    def matches(self) -> bool:
        return self.kind is RoutingVerdict.MATCH


_VALUE_READS = (("data", "value"), ("data", None))  # a filter reads `data.value`, or all of `data`
_MATCH = Decision(RoutingVerdict.MATCH)
OTHER_KEY = Decision(
    RoutingVerdict.FILTER, "the key is outside the prefixes that its worker may read"
)
NO_CHANGE = Decision(
    RoutingVerdict.FILTER,
    "a hook on keys gets only changes below its prefix, from its first pass on",
)


def decide_topic(
    definition: HandlerDefinition, delivery: Delivery, publish_topics: Sequence[str]
) -> Decision:
    """Decide by topic and key; `publish_topics` are the active patterns. The filter follows."""
    topic = delivery.topic
    if definition.keys is not None:  # a hook on keys
        return _MATCH if delivery.is_change else NO_CHANGE
    if not definition.matches(topic):
        return Decision(RoutingVerdict.PATTERN, definition.input_description)
    # `publish_topics` does not apply to a manual trigger, nor to a handler that keeps a file or a
    # mirror up to date (`copies_state`), which must see every change.
    if not (delivery.triggered or is_published(topic, publish_topics) or definition.copies_state):
        return Decision(RoutingVerdict.NOT_PUBLISHED, ", ".join(publish_topics))
    return _MATCH if definition.covers_key(delivery.event.key) else OTHER_KEY


def decide_filter(
    definition: HandlerDefinition, delivery: Delivery, inline: bool = False
) -> Decision:
    """Decide by the filter. Hot path.

    With `inline`, a filter that is too slow for the event loop raises TooCostly.
    """
    if definition.filter is None:
        return _MATCH
    parsed = condition(definition.filter)
    found = parsed.decide(delivery, inline) if isinstance(parsed, Condition) else parsed
    return decision_of(definition, found)


def decision_of(definition: HandlerDefinition, found: bool | ConditionFailed) -> Decision:
    """Turn the result of a handler's filter into a decision. Hot path."""
    if found is True:
        return _MATCH
    if found is False:
        return Decision(RoutingVerdict.FILTER, definition.filter)
    return Decision(RoutingVerdict.ERROR, found.text)


def view_warning(definition: HandlerDefinition) -> str | None:
    """Return a warning if the filter of a hook on keys depends on their values."""
    if definition.keys is None or definition.filter is None:
        return None
    parsed = condition(definition.filter)
    reads = chain(*parsed.reads()) if isinstance(parsed, Condition) else ()
    if not any(read.variable == "json" or read in _VALUE_READS for read in reads):
        return None
    return (
        "its filter reads the value, so a key that stops matching is not delivered: to keep an"
        " index or a total, check the value in the handler instead"
    )


def is_published(topic: str, publish_topics: Sequence[str]) -> bool:
    """Return whether a topic reaches handlers and subscribers. Only system topics are filtered.

    Live output is not, because it reaches only those who name it, and followers wait for its end.
    """
    if not publish_topics or not is_reserved(topic) or topic == OUTPUT_TOPIC:
        return True
    return any(compiled(pattern).matches(topic) for pattern in publish_topics)


def topic_filter(publish_topics: Sequence[str]) -> Callable[[str], bool] | None:
    """Return a caching version of `is_published`, or None if every topic is published.

    The cache stays small, because it holds only system topics.
    """
    if not publish_topics:
        return None
    known: dict[str, bool] = {}

    def is_published_cached(topic: str) -> bool:
        if not is_reserved(topic):
            return True
        result = known.get(topic)
        if result is None:
            result = known[topic] = is_published(topic, publish_topics)
        return result

    return is_published_cached
