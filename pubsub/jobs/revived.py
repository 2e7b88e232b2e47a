"""Tell a worker which debounced jobs were dead, so that their payloads may be outdated."""

import json

import apsw

from tremula.events.event import Event, PublishedData, with_field
from tremula.jobs.states import REVIVED_HEADER


def revived_versions(connection: apsw.Connection, job_ids: list[int]) -> set[object]:
    """Return those of the leased jobs that have failed before their first attempt. Hot path."""
    rows = connection.execute(
        "SELECT d.id FROM json_each(?) CROSS JOIN job_debounces AS d ON d.id = value"
        " CROSS JOIN jobs AS j ON j.id = d.id"
        " WHERE attempt = 1 AND EXISTS (SELECT 1 FROM job_failures AS f WHERE f.id = d.id)",
        (json.dumps(job_ids),),
    )
    return {job_id for (job_id,) in rows}


def mark_revived(job: Event) -> Event:
    headers = {**job.headers, REVIVED_HEADER: "1"}
    return job._replace(data=with_field(job.data, PublishedData.HEADERS, headers))
