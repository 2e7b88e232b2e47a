"""The runs and jobs of a story: those that have its key as an id, a key or a tag.

A job whose content is redacted for the caller matches only by its number. Hidden jobs count towards
no limit, because a cut result would reveal them.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice
from typing import Any

import apsw

from cluster.core.access.redaction import restricted
from cluster.core.access.rules import Grants
from cluster.features.jobs.permissions import JobAccess
from cluster.features.workflows.tags import tags_of
from hooks.configuration.terms import ExecutionMode
from hooks.replicated import registrations
from pubsub.group_state import job_tables
from pubsub.jobs import listing, lookup
from pubsub.jobs.lookup import Match
from tremula.jobs.states import NAMES, SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.workflows.entries import run_id_of

Row = dict[str, Any]


def page(
    state: apsw.Connection, grants: Grants | None, key: str, last_id: int, size: int
) -> tuple[list[Row], int | None]:
    """Return the newest jobs up to an id, and `before` for the next page."""
    limited = restricted(grants)
    access = None if limited is None else JobAccess(state, limited)
    queues = _readable_queues(state, access)
    with closing(lookup.find(state, key, queues, _submitting_handlers(state), last_id)) as matches:
        jobs = list(islice(_visible(state, access, queues, matches), size + 1))
    if len(jobs) <= size:
        return jobs, None
    return jobs[:size], jobs[size - 1]["id"]


def _readable_queues(state: apsw.Connection, access: JobAccess | None) -> dict[int, str]:
    rows = state.execute("SELECT id, name FROM job_queues JOIN consumer_groups ON id = group_id")
    queues = {group_id: group.removeprefix(QUEUE_PREFIX) for group_id, group in rows}
    if access is None:
        return queues
    return {group_id: queue for group_id, queue in queues.items() if access.may_read_queue(queue)}


def _submitting_handlers(state: apsw.Connection) -> list[str]:
    """Return the handlers that run each of their events as a job."""
    return [
        name
        for name, handler in registrations.load_resident(state).items()
        if handler.policy.get("execution_mode") == ExecutionMode.JOB
    ]


def _visible(
    state: apsw.Connection,
    access: JobAccess | None,
    queues: dict[int, str],
    matches: Iterable[Match],
) -> Iterator[Row]:
    for match in matches:
        queue = queues[match.group_id]
        if access is None or access.may_read_content(queue, match.id):
            yield _describe(state, queue, match, is_redacted=False)
        elif lookup.NUMBER in match.fields:
            yield _describe(state, queue, match._replace(fields=[lookup.NUMBER]), is_redacted=True)


def _describe(state: apsw.Connection, queue: str, match: Match, *, is_redacted: bool) -> Row:
    job = job_tables.find(state, match.group_id, match.id)
    assert job is not None, "it was found in this snapshot"
    # Only an attempt shows that a name is that of a workflow. Until then, an id suggests it.
    has_run_id = not is_redacted and (job.unique_key or "").startswith(f"{job.name}/")
    is_run = listing.is_run(state, job.id) or (has_run_id and job.started_ms is None)
    is_suspended = job.state == SCHEDULED and job.due_ms is None and not job.is_blocked
    run_id = run_id_of(job.name, job.id, job.unique_key)
    return {
        "queue": queue,
        "id": job.id,
        "name": job.name,
        "kind": "run" if is_run else "job",
        "run_id": run_id if is_run and not is_redacted else None,
        "state": NAMES[job.state],
        "is_waiting": is_suspended,
        "submitted_ms": job.submitted_ms,
        "ended_ms": job.ended_ms,
        "tags": [] if is_redacted else tags_of(state, job.id),
        "matched": match.fields,
    }
