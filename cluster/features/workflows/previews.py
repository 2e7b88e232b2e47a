"""Serve `job.preview`: the states of jobs, and the orphans below them (see orphans.py)."""

import json
from functools import partial
from typing import Final

import apsw

from cluster.core.server.context import PostponedRead, ReadContext
from cluster.features.workflows import retries, table
from pubsub.group_state import group_settings, job_tables
from tremula.jobs.states import COMPLETED, DEAD, NAMES
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_CHANGED_MAX
from tremula.requests import Kind
from tremula.values.arguments import malformed

_BELOW: Final = f"""
WITH RECURSIVE below(id, parent) AS (
    SELECT value, NULL FROM json_each(?1)
    UNION SELECT c.id, c.run FROM below JOIN workflow_children AS c ON c.run = below.id
        WHERE c.state IS NOT {COMPLETED}
)"""
_ORPHANS: Final = f"""{_BELOW}
SELECT j.id, substr(g.name, {len(QUEUE_PREFIX) + 1}), j.name, parent FROM below
CROSS JOIN jobs AS p ON p.id = parent AND p.state = {DEAD}
CROSS JOIN jobs AS j ON j.id = below.id AND j.ended_ms IS NULL AND NOT j.is_cancelling
CROSS JOIN consumer_groups AS g ON g.id = j.group_id
WHERE NOT EXISTS(SELECT 1 FROM workflow_runs WHERE id = j.id AND cancellation) LIMIT ?2
"""
_CALLING: Final = f"""{_BELOW}
SELECT DISTINCT j.id FROM below CROSS JOIN jobs AS j ON j.id = below.id AND j.state = {DEAD}
WHERE EXISTS(
    SELECT 1 FROM workflow_entries INDEXED BY workflow_entries_waiting
    WHERE run = j.id AND state = 'waiting' AND kind = 'call'
) LIMIT ?2
"""


def preview(context: ReadContext, queue: str, job_ids: list[int]) -> object:
    """`job.preview` -> a map. Only the search below a run needs a thread."""
    if len(job_ids) > JOBS_CHANGED_MAX:
        return malformed(f"ids: expected a list of at most {JOBS_CHANGED_MAX} job ids")
    connection, read = context.machine.connection, partial(describe, queue, job_ids)
    query = "SELECT 1 FROM json_each(?) JOIN workflow_children ON run = value LIMIT 1"
    has_children = connection.execute(query, (json.dumps(job_ids),)).get
    return PostponedRead(Kind.SEARCH, read) if has_children else read(connection)


def describe(queue: str, job_ids: list[int], connection: apsw.Connection) -> object:
    """Return the result of `job.preview`."""
    states: dict[str, list[int]] = {}
    paused: set[str] = set()
    runs, needs_force = [], []
    for job_id in dict.fromkeys(job_ids):
        location = job_tables.locate(connection, queue, job_id)
        job = None if location is None else job_tables.find(connection, location[0], job_id)
        if location is None or job is None:
            states.setdefault("unknown", []).append(job_id)
            continue
        run = table.find_run(connection, job_id)
        state = "cancelling" if table.is_cancelling(job, run) else NAMES[job.state]
        states.setdefault(state, []).append(job_id)
        if group_settings.is_paused(connection, location[0]):
            paused.add(location[1])
        if run is not None:
            runs.append(job_id)
            if job.state == DEAD and retries.needs_force(connection, run):
                needs_force.append(job_id)
    bindings = (json.dumps(runs), JOBS_CHANGED_MAX + 1)
    orphans = connection.execute(_ORPHANS, bindings).fetchall()
    calling = [run_id for (run_id,) in connection.execute(_CALLING, bindings)]
    fields = ("id", "queue", "name", "parent")
    return {
        "states": states,
        "runs": runs,
        "needs_force": needs_force,
        "paused_queues": sorted(paused),
        "continuing": {
            "jobs": [dict(zip(fields, row, strict=True)) for row in orphans[:JOBS_CHANGED_MAX]],
            "calls_of": calling[:JOBS_CHANGED_MAX],
            "more": max(len(orphans), len(calling)) > JOBS_CHANGED_MAX,
        },
    }
