"""Describe an attempt to the process that runs it."""

from hooks.attempts.attempt import Attempt
from hooks.configuration.definition import BUILT_IN
from hooks.configuration.python_settings import PythonSettings
from tremula.events.ancestry import ancestors_of
from tremula.events.event import PublishedData
from tremula.jobs.states import MAX_ATTEMPTS_HEADER
from tremula.runtime.runner.protocol import AttemptRequest, RouteKey


def built_in_route(handler_type: str) -> RouteKey:
    return None, f"built-in:{handler_type}"


def request_of(attempt: Attempt) -> AttemptRequest:
    """Hot path."""
    handler = attempt.handler
    if handler.type in BUILT_IN:
        route = built_in_route(handler.type)
        settings = attempt.settings()
    else:
        route = None, PythonSettings.of(handler.settings).handler_id
        settings = None
    return AttemptRequest(
        route=route,
        handler=handler.name,
        deliveries=[delivery.to_wire() for delivery in attempt.deliveries],
        attempt=attempt.number,
        token=attempt.token,
        cluster=(attempt.cluster_id, ancestors_of(attempt.cluster_id)),
        timeout_ms=handler.timeout_ms,
        coalesced=attempt.coalesced,
        traceparent=attempt.traceparent,
        queue=handler.queue if attempt.is_job else None,
        settings=settings,
        following=() if attempt.series is None else attempt.series.following,
        is_batch=handler.batch_max > 1,
        follows=attempt.earlier.follows,
        values=attempt.earlier.values,
        expiring=attempt.earlier.expiring,
        runs_once=attempt.is_job and _has_one_attempt(attempt),
        is_leased=attempt.is_leased,
    )


def _has_one_attempt(job: Attempt) -> bool:
    if not job.delivery.is_job:  # an event that has become a job
        return job.handler.retry_count == 0
    # `Event.headers` could raise, because a submitter can forge the data.
    match job.delivery.event.data[PublishedData.HEADERS :]:
        case [dict(headers), *_]:
            return headers.get(MAX_ATTEMPTS_HEADER) == "1"
    return False
