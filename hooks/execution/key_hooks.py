"""The service's part of hooks on keys (hooks/replicated/key_feeds.py).

A failed event is not retried here. It is reported in the next checkpoint, and the cluster sends
one new event in the place of that one and of all later ones of its key.
"""

import apsw

from hooks.execution.partition import Item, PartitionWork
from hooks.replicated import key_feeds
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.runtime.api.delivery import Delivery


def to_change(
    connection: apsw.Connection, group: str, partition: PartitionWork, event: Event
) -> Delivery | None:
    """Return the delivery for a KEY_CHANGED event, or None if it is obsolete. Hot path."""
    key = str(event.key)
    resumed_at = key_feeds.resumed_at(connection, group, key)
    failed = partition.failed_keys.get(key)
    is_unreported = failed is not None and failed.revision >= resumed_at
    if is_unreported or event.revision < resumed_at:
        return None
    change = KeyChange.of(event.data)
    if change.value is None and not change.is_removal:
        revision, value = key_feeds.current_value(connection, key)
        if revision != change.revision or value is None:
            return None  # the event of a newer change follows
        size_bytes = event.size_bytes + len(value)
        event = event._replace(data=tuple(change._replace(value=value)), size_bytes=size_bytes)
    return Delivery(event, KEY_CHANGED, triggered=False, fact=event.revision)


def hand_over(item: Item) -> None:
    """Drop the events that follow a failed one of their key, until its checkpoint is applied."""
    assert item.delivery is not None
    key, partition = item.delivery.order_key, item.partition
    for later in list(partition.queues[item.key])[1:]:
        assert later.delivery is not None
        if later.delivery.order_key != key:
            continue
        if later.delivery.failures:
            return  # the cluster has held the key for another reason, and has resumed it already
        partition.discard(later)
    partition.failed_keys[key] = item
