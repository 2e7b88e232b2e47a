"""Requests that read queues and jobs."""

from __future__ import annotations

from typing import Any, Final

import apsw

from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size
from hooks.attempts.job_submission import EVENT_TYPE
from pubsub.group_state import job_tables
from pubsub.jobs import listing
from pubsub.jobs import queues as job_queues
from tremula.values.rejection import Rejection

PREVIEW_CHARACTERS_MAX: Final = 200


def queues(
    context: ReadContext, after: str | None, limit: int | None, search: str | None
) -> object:
    """`queue.list` -> maps, by name."""
    return job_queues.listing(
        context.machine.connection, after or "", page_size(limit), search or ""
    )


def queue(context: ReadContext, name: str) -> object:
    """`queue.show` -> a map, as `queue.list` has it."""
    return job_queues.show(context.machine.connection, name)


def job(context: ReadContext, queue: str, job_id: int) -> object:
    """`job.show` -> a map with everything about a job."""
    return listing.show(context.machine.connection, queue, job_id)


def jobs(
    context: ReadContext,
    queue: str,
    filters: dict[str, Any] | None,
    after: int | None,
    limit: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.list` -> maps, by id."""
    found = listing.listing(connection, queue, filters or {}, after or 0, page_size(limit))
    if isinstance(found, Rejection):
        return found
    return [{**job, "payload_preview": _payload_preview(connection, job)} for job in found]


def _payload_preview(connection: apsw.Connection, job: dict[str, Any]) -> str | None:
    """Return the start of a payload, unless it is large, binary, or an event with other grants."""
    if job["size_bytes"] >= job_tables.SUMMARIZED_FROM_BYTES:
        return None
    content = job_tables.content_of(connection, job["id"])
    if content.content_type == EVENT_TYPE:
        return None
    try:
        return content.payload.decode()[:PREVIEW_CHARACTERS_MAX]
    except UnicodeDecodeError:
        return None


def job_ids(
    context: ReadContext,
    queue: str,
    filters: dict[str, Any] | None,
    after: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.find` -> ids."""
    return listing.matching_ids(connection, queue, filters or {}, after or 0)
