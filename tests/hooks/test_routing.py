"""Routing events to handlers."""

from collections.abc import Sequence
from dataclasses import replace

from hooks.configuration.definition import HandlerDefinition
from hooks.routing import (
    Decision,
    RoutingVerdict,
    decide_filter,
    decide_topic,
    is_published,
    topic_filter,
)
from tests.hooks.workbench import definition, write_event
from tremula.runtime.api.delivery import TRIGGER_HEADER, TRIGGER_TOPIC, Delivery, to_delivery

WRITE = to_delivery(write_event(7, "orders/1", b'{"total": 5}'))
TRIGGERED = to_delivery(
    write_event(
        7,
        "orders/1",
        topic=TRIGGER_TOPIC,
        data=(b"{}", "application/json", {TRIGGER_HEADER: "hooks.kv.write_committed"}),
    )
)


def decide(handler: HandlerDefinition, delivery: Delivery, topics: Sequence[str]) -> Decision:
    """Route an event by its topic, then by the filter."""
    decision = decide_topic(handler, delivery, topics)
    return decide_filter(handler, delivery) if decision.matches else decision


def test_decision_names_the_deciding_step() -> None:
    """Routing checks pattern, `publish_topics` and condition in turn, and names what decided."""
    anything = definition()
    elsewhere = definition(pattern="hooks.cluster.*")
    selective = definition(filter="json.total > 100")
    failing = definition(filter="json.nothing > 100")
    matching = definition(filter="json.total == 5")
    topics = ("hooks.cluster.*", "hooks.kv.delete_committed")
    assert decide(anything, WRITE, ()) == Decision(RoutingVerdict.MATCH)
    assert decide(matching, WRITE, ()).matches
    assert decide(elsewhere, WRITE, topics) == Decision(RoutingVerdict.PATTERN, "hooks.cluster.*")
    assert decide(selective, WRITE, topics) == Decision(
        RoutingVerdict.NOT_PUBLISHED, ", ".join(topics)
    )
    assert decide(selective, WRITE, ("hooks.kv.*",)) == Decision(
        RoutingVerdict.FILTER, "json.total > 100"
    )
    assert decide(failing, WRITE, ()) == Decision(RoutingVerdict.ERROR, 'there is no "nothing"')
    assert not decide(failing, WRITE, ()).matches


def test_user_topics_are_always_published() -> None:
    """The `publish_topics` setting restricts only system topics."""
    assert is_published("orders.created", ("hooks.cluster.*",))
    assert is_published("hooks.kv.write_committed", ())
    assert not is_published("hooks.kv.write_committed", ("hooks.cluster.*",))


def test_published_predicate_agrees_with_is_published() -> None:
    """`published` gives stable results on repeated calls, and is None if all are published."""
    topics = ("hooks.cluster.*", "hooks.kv.ttl_expired")
    predicate = topic_filter(topics)
    assert predicate is not None
    for topic in ("orders.created", "hooks.cluster.node_added", "hooks.kv.write_committed") * 2:
        assert predicate(topic) == is_published(topic, topics)
    assert topic_filter(()) is None


def test_triggered_event_bypasses_publish_topics() -> None:
    """A manually triggered event is routed even if its topic is not published."""
    assert decide(definition(), TRIGGERED, ("hooks.cluster.*",)).matches
    assert (
        decide(definition(filter="!event.triggered"), TRIGGERED, ()).kind is RoutingVerdict.FILTER
    )


def test_condition_from_a_newer_release_is_an_error() -> None:
    """A condition that this release cannot parse is an error, rather than a match or a mismatch."""
    newer = replace(definition(), filter="data.key.ofTheFuture()")
    decision = decide_filter(newer, WRITE)
    assert decision.kind is RoutingVerdict.ERROR
    assert "the condition is invalid in this release" in str(decision.detail)
