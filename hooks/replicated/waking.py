"""Wake the sleeping groups that the events of an entry are for (`consumer_groups.sleeping`).

This may wake a group needlessly, because filters and `publish_topics` are not consulted.
"""

from typing import Final

import apsw

from pubsub import log
from pubsub.apply import Apply
from pubsub.consumer_groups import sleeping
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.event import topic_name
from tremula.runtime.api.delivery import TRIGGER_TOPIC, to_delivery

_INDIRECT: Final = frozenset((*ADDRESSED, TRIGGER_TOPIC))
"""The topics of events whose data names their recipient."""


def wake_for(apply: Apply, batch: log.Batch) -> None:
    """Wake the groups for the batch that the current entry has appended. Hot path."""
    if (terms := apply.shared_terms) is not None:
        topics = {topic_name(terms[0])}
    else:
        topics = {location.topic for location in log.event_locations(batch)}
    addressees: dict[str, None] = {}
    if not _INDIRECT.isdisjoint(topics):
        for event in batch.events(batch.first_revision, batch.count):
            topics.add(to_delivery(event).topic)
            if (group := recipient(event)) is not None:
                addressees[group] = None
    sleeping.wake(apply, batch.first_revision - 1, topics, addressees)


def wake_outside_apply(connection: apsw.Connection, batch: log.Batch) -> None:
    """Wake the groups for a batch that a restore has appended."""
    apply = Apply(connection)
    apply.version, apply.revision = sleeping.SINCE, batch.first_revision + batch.count - 1
    sleeping.index_patterns(apply)
    wake_for(apply, batch)
