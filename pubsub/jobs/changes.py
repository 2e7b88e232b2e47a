"""What happens to jobs beside their workers: time, and an operator's hand."""

from collections.abc import Callable
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.arguments import is_count, malformed
from pubsub.consumer_groups import competing_leases, leasing_groups
from pubsub.events import JOB_CANCELLING, expand
from pubsub.jobs import tables
from pubsub.jobs.options import QUEUE_PREFIX
from pubsub.jobs.queue import Queue
from pubsub.jobs.queues import unknown_queue
from pubsub.jobs.states import DEAD, PRIORITIES, RUNNING, SCHEDULED
from pubsub.jobs.tables import Job
from pubsub.limits import (
    DELAY_MS_MAX,
    JOB_LOG_BYTES_MAX,
    JOBS_CHANGED_MAX,
    JOBS_DUE_MAX,
    LEASE_MS_MAX,
)
from pubsub.rejection import Rejection
from pubsub.topics import did_you_mean

GRACE_MS: Final = 30_000


def pass_time(apply: Apply, up_to_steady_ms: Any) -> int | Rejection:
    """`job.due [up_to_steady_ms]` -> of how many jobs the time had come: to start, or to be
    forgotten. One bounded slice; `next_due` tells whether more is due."""
    if not is_count(up_to_steady_ms):
        return malformed("job.due: an integer from 0 is needed")
    rows: list[Any] = apply.connection.execute(
        f"SELECT group_id, {tables.COLUMNS} FROM jobs WHERE due_ms <= ? ORDER BY due_ms, id"
        " LIMIT ?",
        (min(up_to_steady_ms, apply.steady_ms), JOBS_DUE_MAX),
    ).fetchall()
    rows = rows[: len(tables.deletable([Job(*row[1:]) for row in rows], apply.version))]
    queues: dict[int, Queue] = {}
    over: dict[int, list[int]] = {}
    for group_id, *row in rows:
        job = Job(*row)
        if job.state != SCHEDULED:
            over.setdefault(group_id, []).append(job.id)
            continue
        if group_id not in queues:
            queues[group_id] = _by_id(apply, group_id)
        queues[group_id].make_ready(job)
    for group_id, identities in over.items():
        tables.delete(apply.connection, group_id, identities)
    return len(rows)


def next_due(connection: apsw.Connection) -> int | None:
    """When the next job is due, on the steady clock."""
    value = connection.execute("SELECT min(due_ms) FROM jobs WHERE due_ms IS NOT NULL").get
    return None if value is None else int(value)


def cancel(apply: Apply, queue: Any, identities: Any, grace_ms: Any = None) -> Any:
    """`job.cancel [queue, ids, grace_ms]` -> how many were not over. Of a job that runs the worker
    is asked to stop, and after the grace time nobody listens to it any more."""
    if grace_ms is not None and not (is_count(grace_ms) and grace_ms <= LEASE_MS_MAX):
        return malformed(f"job.cancel: grace_ms is an integer up to {LEASE_MS_MAX}")
    grace = GRACE_MS if grace_ms is None else grace_ms
    return _each(apply, queue, identities, lambda found, job: cancel_one(apply, found, job, grace))


def retry(apply: Apply, queue: Any, identities: Any) -> Any:
    """`job.retry [queue, ids]` -> how many may start now: dead ones, and those that wait."""

    def now(found: Queue, job: Job) -> bool:
        if job.state == DEAD:
            return bool(found.revive([job.id]))
        if job.state == SCHEDULED:
            found.make_ready(job)
        return job.state == SCHEDULED

    return _each(apply, queue, identities, now)


def change(apply: Apply, queue: Any, identities: Any, options: Any) -> Any:
    """`job.change [queue, ids, options]` -> how many were changed: those that wait. Options:
    `priority`, and `delay_ms` from now."""
    if not isinstance(options, dict) or not options or not options.keys() <= _CHANGES.keys():
        given = options if isinstance(options, dict) else ()
        wrong = next((name for name in given if name not in _CHANGES), None)
        hint = did_you_mean(wrong, _CHANGES)
        return malformed(f"job.change: the options are {', '.join(_CHANGES)}{hint}")
    for name, value in options.items():
        if not _CHANGES[name](value):
            return malformed(f"job.change: {name} has a wrong value")
    return _each(apply, queue, identities, lambda found, job: found.change(job, **options))


def note(
    apply: Apply, queue: Any, member: Any, identity: Any, token: Any, progress: Any, text: Any
) -> bool | Rejection:
    """`job.note [queue, member, id, token, progress, text]` -> whether the job goes on: false when
    it is to end. The text is added to what the attempt has written."""
    found = by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    if not (is_count(identity) and is_count(token) and isinstance(text, str)):
        return malformed("job.note: an id, a token and a text are needed")
    if progress is not None and not (is_count(progress) and progress <= 100):
        return malformed("job.note: the progress is from 0 to 100")
    if not competing_leases.has(apply, found, member, token, identity):
        return Rejection("fenced", f"the lease under token {token} is over")
    execute = apply.connection.execute
    written = execute("SELECT log FROM job_notes WHERE id = ?", (identity,)).get or ""
    log = (written + text).encode("utf-8", "replace")[-JOB_LOG_BYTES_MAX:].decode(errors="ignore")
    execute(
        "INSERT INTO job_notes VALUES(?1, ?2, ?3, NULL) ON CONFLICT(id)"
        " DO UPDATE SET progress = coalesce(?2, progress), log = ?3",
        (identity, progress, log),
    )
    return not found.is_cancelling(identity)


def cancel_one(apply: Apply, queue: Queue, job: Job, grace_ms: int = GRACE_MS) -> bool:
    """End a job, or ask its worker to; returns whether that is new."""
    if job.ended_ms is not None or job.is_cancelling:
        return False
    if job.state != RUNNING:
        queue.cancel(job)
        return True
    apply.connection.execute("UPDATE jobs SET is_cancelling = 1 WHERE id = ?", (job.id,))
    competing_leases.shorten(apply, queue, job.id, apply.elapsed_ms + grace_ms)
    correlation, hops = apply.connection.execute(
        "SELECT correlation, hops FROM jobs WHERE id = ?", (job.id,)
    ).get
    meta = tables.meta_of_fact(expand(apply.meta)[0], job.id, correlation, hops)
    apply.emit(JOB_CANCELLING, str(job.id), (queue.queue, job.id, job.name), meta)
    return True


def chosen(
    apply: Apply, queue: Any, identities: Any, known: Queue | None = None
) -> list[tuple[Queue, Job]] | Rejection:
    """Jobs by their ids, each with its queue: one that was moved is in another one by now. There is
    one `Queue` of each, which the caller has to store; `known` is in the caller's hands already."""
    named = by_name(apply, queue) if known is None or known.queue != queue else known
    if (
        not isinstance(identities, list | tuple)
        or len(identities) > JOBS_CHANGED_MAX
        or not all(map(is_count, identities))
    ):
        return malformed(f"ids: a list of at most {JOBS_CHANGED_MAX} is needed")
    queues = {each.id: each for each in (known, named) if isinstance(each, Queue)}
    found = []
    for identity in dict.fromkeys(identities):
        home = tables.home_of(apply.connection, queue, identity)
        if home is not None:
            group_id, _ = home
            if group_id not in queues:
                queues[group_id] = _by_id(apply, group_id)
            job = tables.find(apply.connection, group_id, identity)
            assert job is not None, "it has a home"
            found.append((queues[group_id], job))
    return named if isinstance(named, Rejection) and not found else found


def _each(
    apply: Apply, queue: Any, identities: Any, act: Callable[[Queue, Job], bool]
) -> int | Rejection:
    found = chosen(apply, queue, identities)
    if isinstance(found, Rejection):
        return found
    done = 0
    for home, job in found:
        done += act(home, job)
    for home in {each.id: each for each, _ in found}.values():
        home.store()
    return done


def by_name(apply: Apply, queue: Any) -> Queue | Rejection:
    """The queue of that name."""
    found = leasing_groups.load(apply, QUEUE_PREFIX + queue) if isinstance(queue, str) else None
    return found if isinstance(found, Queue) else unknown_queue(apply.connection, queue)


def _by_id(apply: Apply, group_id: int) -> Queue:
    queue = leasing_groups.load_by_id(apply, group_id)
    assert isinstance(queue, Queue), "the group of a job"
    return queue


_CHANGES: Final[dict[str, Callable[[Any], bool]]] = {
    "priority": lambda value: isinstance(value, str) and value in PRIORITIES,
    "delay_ms": lambda value: is_count(value) and value <= DELAY_MS_MAX,
}
