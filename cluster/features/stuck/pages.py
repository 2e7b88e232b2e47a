"""Say why one job or run is stuck, in the words of `cluster doctor`."""

from collections.abc import Collection
from typing import Any, Final

import apsw

from cluster.features.stuck import handlers, reports
from cluster.features.stuck.jobs import StuckJobs
from cluster.features.stuck.reports import Report
from pubsub.jobs import queues
from tremula.jobs.states import HELD, READY, SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values.rejection import Rejection

JOBS_EXAMINED_MAX: Final = 20  # a run and its descendants
_WAITING_JOB: Final = f"""
SELECT substr(g.name, {len(QUEUE_PREFIX) + 1}), j.name FROM jobs AS j
JOIN consumer_groups AS g ON g.id = group_id
WHERE j.id = ? AND state IN ({SCHEDULED}, {READY}, {HELD})
"""
_AWAITED_CHILDREN: Final = """
SELECT c.id FROM workflow_entries AS e INDEXED BY workflow_entries_waiting
CROSS JOIN workflow_children AS c USING(run, number)
WHERE run = ? AND e.state = 'waiting' AND c.state IS NULL LIMIT ?
"""


def of_job(connection: apsw.Connection, nodes: Collection[str], job_id: int) -> Report | None:
    """Return the report for a job, or for a call or a child that it waits for."""
    job_ids = [job_id]
    examined: set[Any] = set()
    for each in job_ids:  # it grows meanwhile
        if (address := connection.execute(_WAITING_JOB, (each,)).get) is None:
            continue
        if connection.execute("SELECT 1 FROM workflow_pauses WHERE run = ? LIMIT 1", (each,)).get:
            return reports.paused_runs(address[0], [each])
        if address not in examined:
            examined.add(address)
            queue, name = address
            summary = queues.show(connection, queue)
            assert not isinstance(summary, Rejection), "it has a job"
            if report := StuckJobs(connection, nodes, summary).of_waiting_job(name):
                return report
        if report := handlers.of_calls(connection, each):
            return report
        children = connection.execute(_AWAITED_CHILDREN, (each, JOBS_EXAMINED_MAX - len(job_ids)))
        job_ids += [child for (child,) in children]
    return None
