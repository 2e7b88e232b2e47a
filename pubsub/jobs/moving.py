"""Move jobs to another queue.

They keep their ids and related rows, and a lookup through the old queue still finds them.
"""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_transfer import move_job
from pubsub.jobs import changes
from pubsub.jobs.queues import is_full
from tremula.jobs.states import DEAD, HELD, READY, SCHEDULED
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

KEY_OMITTED_SINCE: Final = 12
"""From this entry version, a conflict does not quote the unique key, which may be redacted."""
_MOVABLE_STATES: Final = (SCHEDULED, READY, HELD, DEAD)


def move(apply: Apply, queue: Any, job_ids: Any, to: Any) -> int | Rejection:
    """Apply `job.move [queue, ids, to]`, and return how many jobs were moved.

    Skips jobs that are running, completed, cancelled or already in the target. If the target cannot
    take one of the others, none is moved.
    """
    target = changes.queue_by_name(apply, to)
    if isinstance(target, Rejection):
        return target
    if queue == to:
        return malformed(f'job.move: cannot move jobs from "{queue}" to itself')
    chosen = changes.load_jobs(apply, queue, job_ids, target)
    if isinstance(chosen, Rejection):
        return chosen
    movable = [
        (source, job)
        for source, job in chosen
        if source.id != target.id and job.state in _MOVABLE_STATES
    ]  # fmt: skip
    movable.sort(key=lambda each: each[1].id)  # keeps the order within an ordering key
    for source, job in movable:
        if job.unique_key is not None and job.state != DEAD:
            other = tables.unfinished(apply.connection, target.id, job.unique_key)
            if other is not None:
                detail = f'job {other.id} of queue "{to}" has the unique key'
                if apply.version < KEY_OMITTED_SINCE:
                    detail += f' "{job.unique_key}"'
                return Rejection("job_exists", f"{detail} of job {job.id}")
        move_job(apply, source, target, job)
    if movable and is_full(apply.connection, target.id):
        return Rejection("limit_exceeded", f'queue "{to}" is too full for {len(movable)} more jobs')
    for source in {each.id: each for each, _ in chosen}.values():
        source.store()
    target.store()
    return len(movable)
