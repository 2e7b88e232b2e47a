"""Tell a worker which leased job must not lose another worker, so that it runs that one alone."""

import json

import apsw

from pubsub.group_state import group_settings
from tremula.events.event import Event, PublishedData, with_field
from tremula.jobs.states import MAX_ATTEMPTS_HEADER, SUSPECT_HEADER


def with_losses(connection: apsw.Connection, job_ids: list[int]) -> set[object]:
    """Return those of the leased jobs that have lost a worker. Hot path."""
    query = "SELECT j.id FROM json_each(?) CROSS JOIN jobs AS j ON j.id = value WHERE losses"
    return {job_id for (job_id,) in connection.execute(query, (json.dumps(job_ids),))}


def mark_suspect(connection: apsw.Connection, job: Event, attempt: int, has_losses: bool) -> Event:
    """Return the job with SUSPECT_HEADER exactly if it is one. This only reads. Hot path."""
    is_suspect = has_losses and _is_suspect(connection, job, attempt)
    given = job.data[PublishedData.HEADERS]
    if is_suspect == (SUSPECT_HEADER in (given or ())):
        return job
    headers = {name: text for name, text in job.headers.items() if name != SUSPECT_HEADER}
    if is_suspect:
        headers[SUSPECT_HEADER] = "1"
    return job._replace(data=with_field(job.data, PublishedData.HEADERS, headers))


def _is_suspect(connection: apsw.Connection, job: Event, attempt: int) -> bool:
    group_id, losses, losses_max = connection.execute(
        "SELECT group_id, losses, losses_max FROM jobs JOIN job_queues USING(group_id)"
        " WHERE id = ?",
        (job.revision,),
    ).get
    default = group_settings.load(connection, group_id).max_deliveries
    attempts_max = int(job.headers.get(MAX_ATTEMPTS_HEADER, default))
    return bool(losses + 1 >= losses_max or attempt >= attempts_max)
