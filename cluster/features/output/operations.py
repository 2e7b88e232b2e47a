"""The operations with which a worker writes a job's output, and a reader begins to follow it.

pubsub/group_state/job_outputs.py has the tables, and explains epochs. A worker names a start by its
lease and by `start`, which grows with each start under that lease. It numbers the batches of a
start from 0, so that it can send one again.
"""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import journal, origins, table
from cluster.features.workflows.origin_table import JobOrigin
from hooks.attempts import job_submission
from pubsub import retention_rules
from pubsub.group_state import job_outputs, job_tables
from pubsub.group_state.job_outputs import WHOLE_JOB, Epoch, OutputOrigin, OutputRow
from pubsub.jobs.changes import load_jobs
from tremula.events.catalogue import TRIGGERED
from tremula.events.event import ERASED_TEXT, expand_meta
from tremula.events.output import ANY_EVENT, STATUS, WRITE
from tremula.events.topics import OUTPUT_TOPIC, validate_topic
from tremula.jobs.states import NAMES
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.limits.output import OUTPUT_ANCESTORS_MAX, OUTPUT_BATCH_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import READY

_PRUNED_FROM: Final = 1_024  # followed jobs in memory
_LEASES: Final = (
    f"SELECT events, ({job_tables.IS_ERASED} AND id = j.id)"
    " FROM jobs AS j CROSS JOIN consumer_groups AS g ON g.id = j.group_id"
    " CROSS JOIN competing_leases AS l ON l.group_id = g.id AND l.token = ?"
    " WHERE j.id = ? AND g.name = ? AND deadline_ms > ?"
)
_HAS_ENDED: Final = Rejection("fenced", "this start has ended, so it can write no more output")


def write(
    apply: ApplyContext,
    queue: Any,
    job_id: Any,
    token: Any,
    step: Any,
    start: Any,
    batch: Any,
    data: Any,
) -> bool | Rejection:
    """Apply `job.output`, and return False if the batch was applied before. Hot path."""
    are_names = is_text(queue, NAME_BYTES_MAX) and is_text(step, NAME_BYTES_MAX)
    if not (are_names and all(map(is_count, (job_id, token, start, batch)))):
        return malformed("job.output: expected a queue, a job, a token, a step and two numbers")
    if not is_text(data, OUTPUT_BATCH_BYTES_MAX):
        return malformed(f"job.output: expected at most {OUTPUT_BATCH_BYTES_MAX} bytes of JSON")
    leases = apply.execute(_LEASES, (token, job_id, QUEUE_PREFIX + queue, apply.elapsed_ms))
    held = [is_erased for jobs, is_erased in leases if job_id in journal.leased_ids(jobs)]
    if not held:
        return Rejection("fenced", f"the lease with token {token} has expired")
    epoch = job_outputs.open_epoch_of(apply.connection, job_id, step)
    if epoch is None or epoch.start != start:
        is_overtaken = epoch is not None and epoch.start > start
        if batch or is_overtaken or not _may_run(apply, job_id, step):
            return _HAS_ENDED
        epoch = _open_epoch(apply, job_id, step, start)
    if batch < epoch.batches:
        return False
    if batch > epoch.batches:
        return malformed(f"job.output: expected batch {epoch.batches}, got {batch}")
    job_outputs.store_epoch(apply.connection, job_id, step, epoch._replace(batches=batch + 1))
    if held[0]:  # its attempt may still have the erased data, and must not store it again
        step, data = step and ERASED_TEXT, ERASED_TEXT
    job_outputs.emit(apply, job_id, WRITE, epoch=epoch.epoch, step=step, data=data)
    return True


def _may_run(apply: ApplyContext, job_id: int, step: str) -> bool:
    """Check that a step has no outcome in the journal, and does not wait for a retry."""
    run = None if step == WHOLE_JOB else table.find_run(apply.connection, job_id)
    entry = None if run is None else table.entry_named(apply.connection, run, step)
    return entry is None or entry.state == READY


def _open_epoch(apply: ApplyContext, job_id: int, step: str, start: int) -> Epoch:
    """Drop the output of the previous start, and return an epoch for the caller to store."""
    job_outputs.close_epoch(apply, job_id, step)
    return Epoch(epoch=_row_of(apply, job_id).next_offset, start=start, batches=0)


def follow(apply: ApplyContext, queue: Any, job_id: Any) -> dict[str, int] | Rejection:
    """Apply `job.follow`: make sure that the log has the job's status, and its end if it has one.

    Most calls emit nothing, so the events of a job do not grow with the number of its followers.
    """
    found = load_jobs(apply, queue, [job_id])
    if isinstance(found, Rejection):
        return found
    if not found:
        return Rejection("unknown_job", f'queue "{queue}" has no job {job_id}')
    _, job = found[0]
    row = _row_of(apply, job_id)
    removed = retention_rules.compacted(apply.connection, OUTPUT_TOPIC, row.first_revision)
    kept_from = row.first_revision if removed is None else removed.first_revision
    has_ended = job.ended_ms is not None
    end_revision = row.end_revision
    # A dead job that was retried has an end as its last event.
    if row.status_revision < kept_from or bool(end_revision) != has_ended:
        query = "SELECT status FROM workflow_run_details WHERE id = ?"
        job_outputs.emit(apply, job_id, STATUS, data=apply.execute(query, (job_id,)).get)
        if has_ended:
            job_outputs.emit(apply, job_id, NAMES[job.state])
            end_revision = apply.revision
    return {"after": kept_from - 1, "ends_after": end_revision - 1 if has_ended else apply.revision}


class _Pruning:
    """When to drop the outdated ids of `apply.followed_jobs`. It is not state."""

    def __init__(self) -> None:
        self.created = 0
        self.due_at = _PRUNED_FROM


def _row_of(apply: ApplyContext, job_id: int) -> OutputRow:
    """Return a job's row, which may be new."""
    if row := job_outputs.find(apply.connection, job_id):
        return row
    # No savepoint is open here, so no rollback can revive a job that this forgets.
    pruning = apply.states[_Pruning]
    pruning.created += 1
    if pruning.created >= pruning.due_at:
        apply.followed_jobs = job_outputs.load_followed(apply.connection)
        rows = apply.execute("SELECT count(*) FROM job_outputs").get
        pruning.created, pruning.due_at = 0, max(_PRUNED_FROM, rows)
    return job_outputs.create(apply, job_id, _origin_of(apply, job_id))


def _origin_of(apply: ApplyContext, job_id: int) -> OutputOrigin:
    origin = origins.origin_of(apply.connection, job_id)
    ancestors: list[int] = []
    parent = origin.parent
    while parent is not None and len(ancestors) < OUTPUT_ANCESTORS_MAX:
        ancestors.append(parent)
        parent = origins.origin_of(apply.connection, parent).parent
    return OutputOrigin(*_event_of(apply, job_id, origin), ancestors=ancestors)


def _event_of(
    apply: ApplyContext, job_id: int, origin: JobOrigin
) -> tuple[str | None, str | None, int | None]:
    """Return the topic, the key and the revision of the event whose data the job may have."""
    summary = job_tables.summary_of(apply.connection, job_id)
    if summary.content_type != job_submission.EVENT_TYPE:
        if origin.revision is None:
            return None, None, None
        return origin.topic or ANY_EVENT, origin.key, origin.revision
    content = job_tables.content_of(apply.connection, job_id)
    payload = content.payload
    _, _, causation_id, _, _ = expand_meta(content.meta)
    revision = causation_id if isinstance(causation_id, int) else None
    envelope = (job_submission.envelope_of(payload) if payload else summary.headers) or {}
    topic, key = envelope.get("topic"), envelope.get("key")
    # Any client can submit a job with this content type.
    is_valid = not validate_topic(topic) and (key is None or is_text(key, KEY_BYTES_MAX))
    if origin.revision is not None or topic == TRIGGERED or not is_valid:
        return ANY_EVENT, None, origin.revision or revision
    return topic, key, revision
