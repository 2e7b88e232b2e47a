"""Move one job to another queue, for an operator or after a rename."""

from pubsub.apply import Apply
from pubsub.group_state import debounce_order, fairness, holds, rates
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from tremula.events.event import JOB_MOVED, expand_meta
from tremula.jobs.states import DEAD, READY


def move_job(apply: Apply, source: Queue, target: Queue, job: JobRow) -> None:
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
    holds.release_keys(apply, source.id, job.order_key, job.limit_key)
    debounce_order.release_behind(apply, source.id, job.id)
