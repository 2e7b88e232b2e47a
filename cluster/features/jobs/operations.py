"""The `job.submit` operation. A job's content is validated like that of a published event.

A job created from an event contains that event with its key and headers, so its payload may be
larger.
"""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.publishing import publish_problem
from hooks.attempts.job_submission import EVENT_TYPE
from pubsub.jobs import submitting
from tremula.limits.keys import PAYLOAD_BYTES_MAX
from tremula.values.rejection import Rejection

EVENT_BYTES_MAX: Final = 2 * PAYLOAD_BYTES_MAX


def submit(
    apply: ApplyContext,
    queue: Any,
    name: Any,
    payload: Any,
    content_type: Any = None,
    headers: Any = None,
    options: Any = None,
) -> list[Any] | Rejection:
    """Apply `job.submit`, and return `[id, whether it is new]`."""
    is_event = content_type == EVENT_TYPE and payload.__class__ is bytes
    checked_payload = b"" if is_event and len(payload) <= EVENT_BYTES_MAX else payload
    problem = publish_problem(name, None, checked_payload, content_type, headers, "job.submit")
    if problem is not None:
        return problem
    return submitting.submit(apply, queue, name, payload, content_type, headers, options)
