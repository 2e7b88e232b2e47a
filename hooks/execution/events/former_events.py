"""Decide about the events that were waiting when the functions of a group changed. No I/O."""

from collections.abc import Sequence

from pubsub.group_state.former_patterns import FormerPattern
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind


def is_passed_over(former: Sequence[FormerPattern], delivery: Delivery, is_wanted: bool) -> bool:
    """Return whether an event was completed earlier, or came after its function was removed."""
    revision = delivery.revision
    own = [each for each in former if each.includes(delivery.topic, revision)]
    is_redelivery = delivery.fact is not None and not delivery.is_call
    if is_redelivery and not own:  # the group fails these while their function is missing
        own = [*former]
    if any(each.position.covers(delivery.order_key, revision) for each in own):
        return True
    return not (is_wanted or own or is_redelivery)


def without_function(topic: str) -> Failed:
    error = f'the function for "{topic}" was removed: deploy it again, and redrive this event'
    return Failed(error, kind=FailureKind.FILTER, final=True, never_blocks=True)
