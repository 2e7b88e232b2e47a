"""Show a queue's `max_attempts=1` in its leased jobs, so that a worker avoids restarting them."""

import apsw

from pubsub.group_state import group_settings
from pubsub.group_state.group_tables import load_group
from tremula.events.event import Event, PublishedData, with_field
from tremula.jobs.states import MAX_ATTEMPTS_HEADER


def has_one_attempt(connection: apsw.Connection, group: str) -> bool:
    row = load_group(connection, group)
    return row is not None and group_settings.load(connection, row.id).max_deliveries == 1


def with_one_attempt(job: Event) -> Event:
    """Return the job with that option, unless it has its own."""
    headers = {MAX_ATTEMPTS_HEADER: "1", **job.headers}
    return job._replace(data=with_field(job.data, PublishedData.HEADERS, headers))
