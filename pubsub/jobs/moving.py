"""Move jobs to another queue.

They keep their ids and related rows, and a lookup through the old queue still finds them.
"""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.group_state import debounce_order, fairness, rates
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from pubsub.jobs import changes
from pubsub.jobs.queues import is_full
from tremula.events.event import JOB_MOVED, expand_meta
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
        _move(apply, source, target, job)
    if movable and is_full(apply.connection, target.id):
        return Rejection("limit_exceeded", f'queue "{to}" is too full for {len(movable)} more jobs')
    for source in {each.id: each for each, _ in chosen}.values():
        source.store()
    target.store()
    return len(movable)


def _move(apply: Apply, source: Queue, target: Queue, job: JobRow) -> None:
    """Move one job, and wake the jobs of the source queue that it has blocked.

    A held (blocked) job becomes ready, because the target checks its keys again. `turn` is its
    position within its priority, and `leads` marks the job that has an order key.
    """
    execute = apply.connection.execute
    rates.withdraw(apply, job.id)
    state = READY if job.is_blocked else job.state
    turn = 0
    if state == READY:
        turn = fairness.next_turn(apply, target.id, job.priority, job.tenant, job.order_key)
    execute(  # A failed job stays first for its key, unless the target has such a job already.
        "UPDATE jobs SET group_id = ?1, state = ?2, turn = ?3, held_by = NULL, leads = leads AND"
        " NOT EXISTS(SELECT 1 FROM jobs WHERE group_id = ?1 AND order_key = ?4 AND leads = 1)"
        " WHERE id = ?5",
        (target.id, state, turn, job.order_key, job.id),
    )
    for queue, count in ((source, -1), (target, 1)):
        execute(
            "UPDATE job_queues SET jobs = jobs + ?1, bytes = bytes + ?1 * ?2 WHERE group_id = ?3",
            (count, job.size_bytes, queue.id),
        )
        queue.dead_held += count * (state == DEAD)
    if state == DEAD:
        execute(
            "UPDATE dead_letters SET group_id = ? WHERE group_id = ? AND revision = ?",
            (target.id, source.id, job.id),
        )
    execute("INSERT OR IGNORE INTO job_moves VALUES(?, ?)", (job.id, source.queue))
    correlation, hops = execute("SELECT correlation, hops FROM jobs WHERE id = ?", (job.id,)).get
    actor = expand_meta(apply.meta)[0]
    meta = tables.job_event_meta(actor, job.id, correlation, hops)
    apply.emit(JOB_MOVED, str(job.id), (target.queue, job.id, job.name, source.queue), meta)
    source.release_keys(job.order_key, job.limit_key)
    debounce_order.release_behind(apply, source.id, job.id)
