"""Edit a dead letter. Its new content is validated like that of a published event."""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.publishing import publish_problem
from pubsub.consumer_groups import dead_letters
from tremula.values.rejection import Rejection

_ANY_TOPIC: Final = "t"  # an edit changes neither topic nor key


def edit(
    apply: ApplyContext,
    group: Any,
    revision: Any,
    payload: Any,
    content_type: Any = None,
    headers: Any = None,
) -> bool | Rejection:
    """`dlq.edit [group, revision, payload, content_type, headers]` -> true."""
    problem = publish_problem(_ANY_TOPIC, None, payload, content_type, headers)
    if problem is not None:
        return problem
    return dead_letters.edit(apply, group, revision, payload, content_type, headers)
