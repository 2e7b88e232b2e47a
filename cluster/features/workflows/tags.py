"""Let a run add tags to its job. They are rows of `job_tags`, like those of a submission."""

from typing import Any

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import journal
from cluster.features.workflows.table import RunRow
from tremula.jobs.validation import job_options_at, validate_options
from tremula.limits.events import JOB_TAGS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection


def tags_of(connection: apsw.Connection, job_id: int) -> list[str]:
    """Return the tags of a job in order."""
    rows = connection.execute("SELECT tag FROM job_tags WHERE id = ? ORDER BY tag", (job_id,))
    return [tag for (tag,) in rows]


@journal.under_lease
def add(apply: ApplyContext, run: RunRow, tags: Any) -> bool | Rejection:
    """Apply `workflow.tag`: add all of the tags, or none."""
    if tags is None:
        return malformed("workflow.tag: expected a list of tags")
    if problem := validate_options({"tags": tags}, job_options_at(apply.version)):
        return malformed(f"workflow.tag: {problem}")
    count = len({*tags_of(apply.connection, run.id), *tags})
    if count > JOB_TAGS_MAX:
        detail = f"a run has at most {JOB_TAGS_MAX} tags, and this one would have {count}"
        return Rejection("limit_exceeded", detail)
    rows = [(tag, run.id) for tag in tags]
    apply.connection.executemany("INSERT OR IGNORE INTO job_tags VALUES(?, ?)", rows)
    return True
