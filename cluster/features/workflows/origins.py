"""Record where jobs come from, and report it to their workers.

A job's *origin* is the event that started it as a workflow run, or the run that started it as a
child. It decides who may read the job, and whether erasing the event erases the job
(origin_table.py). Any client can set headers, so the origin comes from what apply itself knows.
Workers get it in the headers EVENT_HEADER (`REVISION` or `REVISION KEY`) and PARENT_HEADER.
"""

from collections.abc import Iterable

import apsw

from cluster.features.workflows import origin_table, released_origins
from cluster.features.workflows.origin_table import NO_ORIGIN, SINCE, JobOrigin
from pubsub.apply import Apply
from tremula.events.event import Event, PublishedData, with_field
from tremula.jobs.options import EVENT_HEADER, PARENT_HEADER


def origin_of(connection: apsw.Connection, job_id: int) -> JobOrigin:
    """Return the origin of any job."""
    origin = origin_table.find(connection, job_id)
    if origin is not None:
        return origin
    if released_origins.is_untraced(connection, job_id):
        return released_origins.trace(connection, job_id).get(job_id, NO_ORIGIN)
    return NO_ORIGIN


def record_start(apply: Apply, job_id: int, headers: dict[str, str]) -> None:
    """If a handler submits a job with EVENT_HEADER, record the handled event as its origin."""
    revision = apply.handled_revision
    if apply.version < SINCE or revision is None or EVENT_HEADER not in headers:
        return
    event = apply.event_at(revision)
    if event is None:
        # Without a topic, the key grants no access. It only lets an erasure find the run.
        key = headers[EVENT_HEADER].partition(" ")[2]
        origin = JobOrigin(revision=min(revision, job_id), key=key or None)
    else:
        origin = origin_table.of_event(event, apply.event_at)
    origin_table.store(apply.connection, job_id, origin)


def record_children(apply: Apply, run_id: int, job_ids: Iterable[int]) -> None:
    """Let new children inherit the event of their parent."""
    if apply.version < SINCE:
        return
    origin = origin_of(apply.connection, run_id)._replace(parent=run_id)
    for job_id in job_ids:
        origin_table.store(apply.connection, job_id, origin)


def published_error(apply: Apply, job_id: int, error: str) -> str:
    """Keep an error that may quote a run's event from readers who have no grant for that event."""
    if apply.version < SINCE or origin_of(apply.connection, job_id).revision is None:
        return error
    return "[redacted]"


def with_origin_headers(connection: apsw.Connection, job: Event) -> Event:
    """Replace the headers in which workers read a job's origin with what is recorded. Hot path."""
    submitted = job.data[PublishedData.HEADERS]
    origin = NO_ORIGIN if job.causation_id is None else origin_of(connection, job.revision)
    if origin is NO_ORIGIN and not submitted:
        return job
    headers = dict(submitted or {})
    headers.pop(EVENT_HEADER, None)
    headers.pop(PARENT_HEADER, None)
    if origin.parent is not None:
        headers[PARENT_HEADER] = str(origin.parent)
    elif origin.revision is not None:
        is_of_key = (origin.topic or "").startswith("hooks.kv.")
        headers[EVENT_HEADER] = str(origin.revision) + (f" {origin.key}" if is_of_key else "")
    return job._replace(data=with_field(job.data, PublishedData.HEADERS, headers or None))
