"""Decide about the events that were waiting when a deploy changed a `HookGroup`. No I/O.

A `HookGroup` is one handler with several functions, each with its own topic pattern. After a
change, the cluster keeps each *former pattern* with the position that it had reached, and the
handler reads again from the lowest one (pubsub/group_state/former_patterns.py). It must skip the
events that were completed before. An event that was waiting for a removed function fails.
"""

from collections.abc import Sequence

from pubsub.group_state.former_patterns import FormerPattern
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind


def is_passed_over(former: Sequence[FormerPattern], delivery: Delivery, is_wanted: bool) -> bool:
    """Return whether an event was completed earlier, or came after its function was removed.

    `is_wanted` says whether the handler has a function for the event now.
    """
    revision = delivery.revision
    own = [each for each in former if each.includes(delivery.topic, revision)]
    is_redelivery = delivery.fact is not None and not delivery.is_call
    # A replayed or redriven event is skipped only if some former pattern has completed it.
    if is_redelivery and not own:
        own = [*former]
    if any(each.position.covers(delivery.order_key, revision) for each in own):
        return True
    return not (is_wanted or own or is_redelivery)


def without_function(topic: str) -> Failed:
    """Return the failure of an event whose function was removed."""
    error = f'the function for "{topic}" was removed: deploy it again, and redrive this event'
    return Failed(error, kind=FailureKind.FILTER, final=True, never_blocks=True)
