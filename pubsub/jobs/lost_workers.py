"""Continue the jobs of a lost or unfit worker before their lease ends (docs/adr/0115).

- A worker *gives back* the jobs that it may not read.
- A worker that has *ended* is reported by another one on its machine, which has proof of that.
- A worker whose functions have `overlap` sends heartbeats while it holds jobs. Without them it is
  *suspected*, and those jobs go to other workers. That counts as a loss until it returns.

Only a job's first loss skips the backoff. One of the lost jobs may kill each of its workers, and
the backoff's jitter is what separates the others from it.
"""

from collections.abc import Iterator
from typing import Any, Final

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.consumer_groups import competing_leases, membership
from pubsub.consumer_groups.competing import is_member
from pubsub.group_state import (
    backoff,
    competing_tables,
    contention,
    job_definitions,
    job_overlaps,
    job_tables,
    leasing_groups,
)
from pubsub.group_state.competing_tables import PendingEvent
from pubsub.group_state.conflict_queues import WHOLE_JOB, Member
from pubsub.group_state.job_errors import append_to_log
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from pubsub.jobs.changes import queue_by_name
from tremula.events.topics import validate_pattern
from tremula.jobs.backoff import Retries
from tremula.jobs.routes import Routes, is_pattern
from tremula.jobs.states import RESTART_NOTE, SCHEDULED
from tremula.limits.events import (
    GIVEN_BACK_MAX,
    JOB_DEFINITIONS_MAX,
    JOB_PATTERNS_MAX,
    LEASES_EXPIRED_EVENTS_MAX,
    REDELIVERY_DELAY_MS_MAX,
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
        is_first_loss = job.state == SCHEDULED and job.losses == 1
        if is_first_loss and _retries(apply, found, job).backoff.is_default:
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
    elsewhere = _functions_elsewhere(apply, queue, member)
    released = 0
    for token, event in list(_leased(apply, group_id, member, after_token)):
        job = queue.job(event.revision)
        has_taker = elsewhere is None or elsewhere.find(job.name)
        if has_overlap.find(job.name) and has_taker and _may_repeat(apply, queue, job):
            _release(apply, queue, member, token, job)
            released += 1
        if released == LEASES_EXPIRED_EVENTS_MAX:
            break
    else:
        query = "UPDATE job_overlaps SET due_ms = NULL WHERE group_id = ? AND member = ?"
        apply.connection.execute(query, (group_id, member))
    queue.store()
    return released


def give_back(
    apply: Apply, queue: Any, member: Any, token: Any, job_ids: Any, delay_ms: Any
) -> int | Rejection:
    """Apply `job.give_back`, and return how many of the jobs were still leased."""
    if not (isinstance(job_ids, list) and all(map(is_count, [token, delay_ms, *job_ids]))):
        return malformed("expected a token, a list of job ids and a delay in milliseconds")
    if len(job_ids) > GIVEN_BACK_MAX or delay_ms > REDELIVERY_DELAY_MS_MAX:
        return malformed(f"at most {GIVEN_BACK_MAX} jobs, and {REDELIVERY_DELAY_MS_MAX} ms")
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    if not is_member(apply, found.id, member):
        return 0
    leased = _leased(apply, found.id, member, token - 1)
    chosen = [event for each, event in leased if each == token and event.revision in job_ids]
    for event in chosen:
        competing_leases.take(apply, found, event.revision)
        found.refund_rates(event.revision)
        contention.withdraw(apply, Member(event.revision, WHOLE_JOB))
        found.postpone(event, delay_ms)
    found.store()
    return len(chosen)


def next_due(connection: apsw.Connection) -> int | None:
    """Return when the next worker is suspected, on the elapsed clock, or None."""
    row = connection.execute(_NEXT_SUSPECT).fetchone()
    return None if row is None else int(row[0])


def _functions_elsewhere(apply: Apply, queue: Queue, member: str) -> Routes[bool] | None:
    """Return the functions of the other workers, or None if one has not registered any."""
    registered = job_definitions.functions_by_worker(apply.connection, queue.name)
    query = "SELECT member FROM group_members WHERE group_id = ? AND member != ?"
    others = [str(name) for (name,) in apply.connection.execute(query, (queue.id, member))]
    if not registered.keys() >= set(others):
        return None
    return Routes({name: True for other in others for name in registered[other]}.items())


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


def _release(apply: Apply, queue: Queue, member: str, token: int, job: JobRow) -> None:
    execute = apply.connection.execute
    event = competing_leases.take(apply, queue, job.id)
    assert event is not None, "it is leased"
    delay_ms = 0
    # With `max_age`, a delay could kill the job.
    if job.losses and "max_age_ms" not in job_tables.summary_of(apply.connection, job.id).policy:
        delay_ms = _retries(apply, queue, job).backoff.delay_ms(job.id, job.losses + 1)
    queue.postpone(event, delay_ms)
    execute("UPDATE jobs SET losses = losses + 1 WHERE id = ?", (job.id,))
    execute("REPLACE INTO job_suspicions VALUES(?, ?, ?, ?)", (job.id, queue.id, token, member))
    query = "UPDATE job_overlaps SET is_suspected = 1 WHERE group_id = ? AND member = ?"
    execute(query, (queue.id, member))
    append_to_log(apply, job.id, f"{RESTART_NOTE}: its worker fell silent\n")


def _declare(apply: Apply, queue: Queue, member: str, functions: dict[str, bool]) -> None:
    """Store a worker's functions. Its running jobs stay covered unless one may gain `overlap`."""
    before = apply.connection.execute(
        "DELETE FROM job_overlaps WHERE group_id = ? AND member = ?"
        " RETURNING functions, after_token",
        (queue.id, member),
    ).get
    if not any(functions.values()):
        return
    after_token = queue.token
    if before is not None:
        had_overlap = Routes(msgpack.unpackb(before[0]).items())
        has_overlap = Routes(functions.items())
        leased = _leased(apply, queue.id, member, before[1])
        names = {queue.job(event.revision).name for _, event in leased}
        if all(had_overlap.find(name) or not has_overlap.find(name) for name in names):
            after_token = before[1]
    apply.connection.execute(
        "INSERT INTO job_overlaps VALUES(?, ?, ?, ?, NULL, 0)",
        (queue.id, member, msgpack.packb(functions), after_token),
    )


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
