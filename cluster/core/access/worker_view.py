"""Redact events for a hook that runs in a worker, which has only the grants of its owner.

The hook's filter must see the same redacted event, on every node that evaluates it. Otherwise the
owner could write a filter that tests a hidden field, and learn the result from the hook's lag.

A *worker* is a user's process outside the nodes, and the *owner* is the token, certificate or JWT
subject that deployed the hook. `redact_delivery` takes the grants as an argument. `FilterView`
looks up the owner's grants in the replicated state. Only system events that *quote* protected data,
such as a key or an error, can be redacted. Any other event is visible whole or not at all.
"""

from functools import cached_property

import apsw

from cluster.core.access.event_permissions import all_quotes, needs_for_pattern, needs_for_topic
from cluster.core.access.redaction import redact_events
from cluster.core.access.rules import Grants, stored_grants
from cluster.core.machine.access.grants import first_missing
from hooks.replicated import worker_hooks
from tremula.runtime.api.delivery import Delivery


def redact_delivery(delivery: Delivery, grants: Grants) -> Delivery | None:
    """Return an event as a subscriber with these grants would get it, or None if it would not."""
    topic = delivery.topic
    if first_missing(grants, needs_for_topic(topic, delivery.event.key)) is None:
        return delivery
    is_redactable = topic in all_quotes() and not delivery.triggered
    if not is_redactable or first_missing(grants, needs_for_pattern(topic, is_redacted=True)):
        return None
    (event,) = redact_events([delivery.event], grants)
    return delivery._replace(event=event)


class FilterView:
    """Redact events for a handler's filter on a node to which none of its workers is connected."""

    def __init__(self, connection: apsw.Connection, handler: str) -> None:
        self._connection = connection
        self._handler = handler

    def __call__(self, delivery: Delivery) -> Delivery | None:
        """Return an event that matches the handler, a redacted copy, or None if all is hidden."""
        topic = delivery.topic
        lacks_key = topic.startswith("hooks.kv.") and delivery.event.key is None  # a trigger
        if topic not in all_quotes() and not lacks_key:
            return delivery  # deploying the hook needed the grants for all of it
        return delivery if self._grants is None else redact_delivery(delivery, self._grants)

    @cached_property
    def _grants(self) -> Grants | None:
        """Return the grants of the handler's owner, or None if it is unrestricted."""
        connection = self._connection
        owner = worker_hooks.owner_of(connection, self._handler)
        return None if owner is None else stored_grants(connection, owner) or ()
