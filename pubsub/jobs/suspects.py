"""Tell a worker which leased job must not lose another worker, so that it runs that one alone."""

import apsw

from pubsub.group_state import group_settings
from tremula.events.event import Event, PublishedData, with_field
from tremula.jobs.states import MAX_ATTEMPTS_HEADER, SUSPECT_HEADER


def mark_suspect(connection: apsw.Connection, job: Event, attempt: int) -> Event:
    """Return the job with SUSPECT_HEADER exactly if it is one. This only reads. Hot path."""
    is_suspect = attempt > 1 and _is_suspect(connection, job, attempt)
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
    if not losses:
        return False
    default = group_settings.load(connection, group_id).max_deliveries
    attempts_max = int(job.headers.get(MAX_ATTEMPTS_HEADER, default))
    return bool(losses + 1 >= losses_max or attempt >= attempts_max)
