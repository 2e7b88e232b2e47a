"""Turn an event into a job, for handlers with `execution_mode = "job"`.

The job is an effect of the event. The command that marks the event as done also submits the job, so
there is exactly one. The job carries a copy of the delivery, because retention may delete the event
before the job runs.
"""

from hashlib import sha256

import msgpack

from hooks.attempts.attempt import Attempt
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.terms import OrderBy
from tremula.effects import Effect
from tremula.events.addressing import EVENT_TYPE as EVENT_TYPE
from tremula.events.event import Event
from tremula.limits.events import NAME_BYTES_MAX
from tremula.runtime.api.delivery import Delivery


def submission(attempt: Attempt) -> Effect:
    """Return the effect that submits the job for this attempt's event."""
    handler, delivery = attempt.handler, attempt.delivery
    options = {
        "priority": handler.job_priority,
        "timeout_ms": handler.timeout_ms,
        "max_attempts": 1 + handler.retry_count,
        "key": _key(handler, delivery),
    }
    payload = msgpack.packb([delivery.to_wire(), attempt.coalesced])
    return Effect("job.submit", (handler.queue, handler.name, payload, EVENT_TYPE, None, options))


def delivery_of(job: Event) -> tuple[Delivery, int]:
    """Return a job's delivery and the number of earlier events that it replaced.

    The delivery is the original event if the job was created from one, and otherwise the job
    itself. Fields from newer releases are ignored. Raises ValueError if the embedded event is
    invalid.
    """
    if job.content_type != EVENT_TYPE:
        return Delivery(job, job.topic, False, is_job=True), 0
    try:
        delivery, coalesced = _unpacked(job.payload)
        delivery.exact_cloud_event("")  # check that every field a handler may read is present
    except Exception as error:  # a forged payload can cause any kind of error
        raise ValueError(f"the payload is not a cluster event: {error!r}") from None
    if not job.hops:  # it was redriven, which starts a new chain
        delivery = delivery._replace(event=delivery.event._replace(hops=0))
    return delivery, coalesced


def envelope_of(payload: bytes) -> dict[str, str] | None:
    """Return the `topic` and any `key` of the event in a job's payload, as headers."""
    try:
        event = _unpacked(payload)[0].event
    except ValueError, TypeError, RecursionError:  # any client can submit such a job
        return None
    return {"topic": event.topic} if event.key is None else {"topic": event.topic, "key": event.key}


def _unpacked(payload: bytes) -> tuple[Delivery, int]:
    """Decode `[[event, other fields of the delivery...], coalesced]`, ignoring further items."""
    (event, *fields), coalesced, *_ = msgpack.unpackb(payload, use_list=False, strict_map_key=False)
    known = Event(*event[: len(Event._fields)])
    kinds = (known.revision, int), (known.topic, str), (known.key or "", str), (known.data, tuple)
    if not all(isinstance(value, kind) for value, kind in kinds):
        raise ValueError("its fields are of other types")
    return Delivery(known, *fields[: len(Delivery._fields) - 1]), coalesced


def _key(handler: HandlerDefinition, delivery: Delivery) -> str:
    """Return a job key that preserves event order without blocking other handlers' jobs."""
    key = handler.name
    if handler.order_by is not OrderBy.HANDLER:
        key += f":{delivery.order_key}"
    if len(key.encode()) <= NAME_BYTES_MAX:
        return key
    return f"{handler.name}:{sha256(key.encode()).hexdigest()}"
