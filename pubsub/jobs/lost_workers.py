"""Continue the jobs of a lost worker before their lease ends (docs/adr/0115).

- A worker that has *ended* is reported by another one on its machine, which has proof of that.
- A worker whose functions have `overlap` sends heartbeats while it holds jobs. Without them it is
  *suspected*, and those jobs go to other workers. That counts as a loss until it returns.
"""

from collections.abc import Iterator
from typing import Any, Final

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.consumer_groups import competing_leases, membership
from pubsub.consumer_groups.competing import is_member
from pubsub.group_state import backoff, competing_tables, job_overlaps, job_tables, leasing_groups
from pubsub.group_state.competing_tables import PendingEvent
from pubsub.group_state.job_errors import append_to_log
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from pubsub.jobs.changes import queue_by_name
from tremula.events.topics import validate_pattern
from tremula.jobs.backoff import Retries
from tremula.jobs.routes import Routes, is_pattern
from tremula.jobs.states import RESTART_NOTE, SCHEDULED
from tremula.limits.events import (
    JOB_DEFINITIONS_MAX,
    JOB_PATTERNS_MAX,
    LEASES_EXPIRED_EVENTS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

# A lone worker keeps its jobs, because it could only start them again.
_NEXT_SUSPECT: Final = """
SELECT due_ms, group_id, member, functions, after_token FROM job_overlaps AS o
WHERE due_ms NOT NULL
AND EXISTS (SELECT 1 FROM group_members AS m WHERE m.group_id = o.group_id AND m.member != o.member)
ORDER BY due_ms, group_id, member LIMIT 1
"""


def end_worker(apply: Apply, queue: Any, member: Any) -> bool | Rejection:
    """Apply `job.worker_ended`, and return whether the queue still had that member."""
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    if not is_member(apply, found.id, member):
        return False
    leased = [event.revision for _, event in _leased(apply, found.id, member)]
    membership.expire_now(apply, member, found.name)
    found = _load(apply, found.id)
    for job in map(found.job, leased[:LEASES_EXPIRED_EVENTS_MAX]):
        # The default delays suit failures outside the cluster. The user's own may have any reason.
        if job.state == SCHEDULED and _retries(apply, found, job).backoff.is_default:
            found.make_ready(job)
    return True


def heartbeat(
    apply: Apply, queue: Any, member: Any, functions: Any = None
) -> list[list[int]] | Rejection:
    """Apply `job.heartbeat`, and return `[[id, token], ...]` for the jobs that were taken away."""
    if functions is not None and not _are_functions(functions):
        return malformed("functions: expected a map of job names or patterns to booleans")
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    if not is_member(apply, found.id, member):
        return Rejection("unknown_member", f'queue "{queue}" has no such worker')
    if functions is not None:
        _declare(apply, found, member, functions)
    job_overlaps.expect_heartbeat(apply, found.id, member)
    rows: list[Any] = apply.connection.execute(
        "UPDATE job_suspicions SET member = NULL WHERE group_id = ? AND member = ?"
        " RETURNING id, token",
        (found.id, member),
    ).fetchall()
    apply.connection.executemany(
        "UPDATE jobs SET losses = losses - 1 WHERE id = ? AND losses > 0", [row[:1] for row in rows]
    )
    return sorted(map(list, rows))


def suspect(apply: Apply, up_to_elapsed_ms: Any) -> int | Rejection:
    """Apply `job.suspect`: release a slice of one silent worker's jobs, and return how many."""
    if not is_count(up_to_elapsed_ms):
        return malformed("up_to_elapsed_ms: expected a non-negative integer")
    row = apply.connection.execute(_NEXT_SUSPECT).fetchone()
    if row is None or row[0] > min(up_to_elapsed_ms, apply.elapsed_ms):
        return 0
    _, group_id, member, functions, after_token = row
    queue = _load(apply, group_id)
    has_overlap = Routes(msgpack.unpackb(functions).items())
    released = 0
    for token, event in list(_leased(apply, group_id, member, after_token)):
        job = queue.job(event.revision)
        if has_overlap.find(job.name) and _may_repeat(apply, queue, job):
            _release(apply, queue, member, token, job.id)
            released += 1
        if released == LEASES_EXPIRED_EVENTS_MAX:
            break
    else:
        query = "UPDATE job_overlaps SET due_ms = NULL WHERE group_id = ? AND member = ?"
        apply.connection.execute(query, (group_id, member))
    queue.store()
    return released


def next_due(connection: apsw.Connection) -> int | None:
    """Return when the next worker is suspected, on the elapsed clock, or None."""
    row = connection.execute(_NEXT_SUSPECT).fetchone()
    return None if row is None else int(row[0])


def _may_repeat(apply: Apply, queue: Queue, job: JobRow) -> bool:
    """A suspicion must neither kill a job, nor keep one that stalls each worker from finishing."""
    query = "SELECT count(*) FROM job_suspicions WHERE id = ? AND member IS NULL"
    wrong_suspicions = apply.connection.execute(query, (job.id,)).get
    return (
        job.losses + 1 < queue.losses_max
        and wrong_suspicions < queue.losses_max
        and _retries(apply, queue, job).max_attempts > 1
        and not job.is_cancelling
    )


def _release(apply: Apply, queue: Queue, member: str, token: int, job_id: int) -> None:
    execute = apply.connection.execute
    event = competing_leases.take(apply, queue, job_id)
    assert event is not None, "it is leased"
    queue.postpone(event, 0)
    execute("UPDATE jobs SET losses = losses + 1 WHERE id = ?", (job_id,))
    execute("REPLACE INTO job_suspicions VALUES(?, ?, ?, ?)", (job_id, queue.id, token, member))
    query = "UPDATE job_overlaps SET is_suspected = 1 WHERE group_id = ? AND member = ?"
    execute(query, (queue.id, member))
    append_to_log(apply, job_id, f"{RESTART_NOTE}: its worker fell silent\n")


def _declare(apply: Apply, queue: Queue, member: str, functions: dict[str, bool]) -> None:
    packed = msgpack.packb(functions)
    apply.connection.execute(
        "DELETE FROM job_overlaps WHERE group_id = ? AND member = ? AND functions != ?",
        (queue.id, member, packed),
    )
    if any(functions.values()):
        query = "INSERT OR IGNORE INTO job_overlaps VALUES(?, ?, ?, ?, NULL, 0)"
        apply.connection.execute(query, (queue.id, member, packed, queue.token))


def _leased(
    apply: Apply, group_id: int, member: str, after_token: int = 0
) -> Iterator[tuple[int, PendingEvent]]:
    """Yield the jobs in a member's unexpired leases, each with its token."""
    rows: list[Any] = apply.connection.execute(
        "SELECT token, events FROM competing_leases"
        " WHERE group_id = ? AND member = ? AND token > ? AND deadline_ms > ? ORDER BY id",
        (group_id, member, after_token, apply.elapsed_ms),
    ).fetchall()
    for token, events in rows:
        for event in competing_tables.unpack_events(events):
            yield token, event


def _retries(apply: Apply, queue: Queue, job: JobRow) -> Retries:
    policy = job_tables.summary_of(apply.connection, job.id).policy
    return backoff.retries_of(apply.connection, queue, policy)


def _load(apply: Apply, group_id: int) -> Queue:
    queue = leasing_groups.load_by_id(apply, group_id)
    assert isinstance(queue, Queue), "the group of a worker"
    return queue


def _are_functions(functions: Any) -> bool:
    return (
        isinstance(functions, dict)
        and len(functions) <= JOB_DEFINITIONS_MAX
        and all(isinstance(each, bool) for each in functions.values())
        and not any(validate_pattern(name, "name") for name in functions)
        and sum(map(is_pattern, functions)) <= JOB_PATTERNS_MAX
    )
