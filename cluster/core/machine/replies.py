"""The request-reply operations: publish an event that expects a reply, and reply to it."""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.publishing import publish, publish_problem
from pubsub.publishing import replies
from tremula.protocol import REPLY_UNTIL
from tremula.values.rejection import Rejection

_ANY_TOPIC: Final = "t"  # a reply has none


def emit(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    options: Any,
    timeout_ms: Any,
) -> int | Rejection:
    """Apply `emit`, and return the revision of the event, which is the id of the request.

    A duplicate with the `message_id` of an earlier request returns that request.
    """
    problem = replies.check_capacity(apply, timeout_ms)
    if problem is not None:
        return problem
    if headers is None or headers.__class__ is dict:
        headers = {**(headers or {}), REPLY_UNTIL: str(apply.wall_ms + timeout_ms)}
    newest = apply.revision
    revision = publish(apply, topic, key, payload, content_type, headers, options)
    if revision.__class__ is int and revision > newest:
        replies.expect(apply, revision, topic, timeout_ms)
    return revision


def respond(
    apply: ApplyContext,
    request_id: Any,
    payload: Any,
    content_type: Any = None,
    headers: Any = None,
) -> bool | Rejection:
    """`respond [id, payload, content_type, headers]` -> whether the reply was accepted."""
    problem = publish_problem(_ANY_TOPIC, None, payload, content_type, headers)
    if problem is not None:
        return problem
    return replies.accept(apply, request_id, payload, content_type, headers)
