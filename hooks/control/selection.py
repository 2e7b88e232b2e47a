"""Select the events that a handler will run for, among those that match its pattern."""

from collections.abc import Callable

import apsw

from hooks import routing
from hooks.conditions.variables import TooCostly
from hooks.replicated import registrations, settings
from tremula.events.addressing import ADDRESSED
from tremula.events.event import Event
from tremula.events.topics import patterns_overlap
from tremula.runtime.api.delivery import Delivery, to_delivery


def selector_of(
    connection: apsw.Connection, handler: str, view: Callable[[Delivery], Delivery | None]
) -> Callable[[Event], bool] | None:
    """Return a test for a handler's events, or None if its pattern alone decides.

    `view` is `ClusterPort.filter_view`. An event counts if its filter fails, may not see it, or is
    too costly to evaluate here.
    """
    registration = registrations.load(connection, [handler]).get(handler)
    if registration is None:
        return None
    try:
        definition = registration.definition()
    except ValueError, TypeError, KeyError:
        return None  # registered by a newer release
    topics = settings.publish_topics(connection)
    may_omit_topics = bool(topics) or definition.submits_jobs
    if not (
        definition.filter is not None
        or definition.key_prefixes
        or (may_omit_topics and patterns_overlap(definition.pattern.text, "hooks.>"))
    ):
        return None

    def selects(event: Event) -> bool:
        if event.topic in ADDRESSED:  # a replay or a redrive
            return True
        delivery = to_delivery(event)
        if not routing.decide_topic(definition, delivery, topics).matches:
            return False
        shown = view(delivery)
        if shown is None:
            return True
        try:
            decision = routing.decide_filter(definition, shown, inline=True)
        except TooCostly:
            return True
        return decision.kind is not routing.RoutingVerdict.FILTER

    return selects
