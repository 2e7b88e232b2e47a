"""Submitting a job, and what comes of one that is there already under its unique key."""

from typing import Any, Final

from pubsub.apply import Apply
from pubsub.arguments import malformed
from pubsub.consumer_groups import leasing_groups
from pubsub.events import JOB_SUBMITTED, expand
from pubsub.jobs import fairness, tables
from pubsub.jobs.changes import cancel_one
from pubsub.jobs.options import CANCEL, OF_JOBS, POLICY, REFUSE, REPLACE, RETURN, problem_of
from pubsub.jobs.queue import Queue
from pubsub.jobs.queues import is_full, open_queue
from pubsub.jobs.states import HELD, PRIORITIES, READY, SCHEDULED
from pubsub.jobs.tables import Content, Job
from pubsub.limits import DELAY_MS_MAX, JOBS_BYTES_MAX, JOBS_MAX
from pubsub.rejection import Rejection

_NORMAL: Final = "normal"
WINDOW_KEPT_SINCE: Final = 10
"""The entry version from which on a job stores its `unique_ms`, and is kept at least that long."""


def submit(
    apply: Apply,
    queue: Any,
    name: str,
    payload: bytes,
    content_type: str | None,
    headers: dict[str, str] | None,
    options: Any,
) -> list[Any] | Rejection:
    """Returns `[id, whether it is new]`. The caller has checked the name, which is a topic, and the
    content; a queue that nobody has defined begins with its first job."""
    options = {} if options is None else options
    if problem := problem_of(options, OF_JOBS):
        return malformed(f"job.submit: {problem}")
    group_id = open_queue(apply, queue)
    if isinstance(group_id, Rejection):
        return group_id
    delay_ms = _delay_ms(apply, options)
    if delay_ms > DELAY_MS_MAX:
        return malformed(f"job.submit: at_ms: at most {DELAY_MS_MAX} ms from now")
    known = _find_duplicate(apply, group_id, options)
    if known is not None:
        answer = _resolve_duplicate(
            apply, group_id, known, delay_ms, options.get("if_exists") or RETURN
        )
        if answer is not None:
            return answer
    policy = {each: options[each] for each in POLICY if options.get(each) is not None}
    if options.get("unique_ms") is not None and apply.version >= WINDOW_KEPT_SINCE:
        policy["unique_ms"] = options["unique_ms"]
    content = Content(payload, content_type, headers, policy, apply.meta)
    return _insert(apply, group_id, (queue, name), delay_ms, options, content)


def _insert(
    apply: Apply,
    group_id: int,
    names: tuple[str, str],
    delay_ms: int,
    options: dict[str, Any],
    content: Content,
) -> list[Any] | Rejection:
    execute = apply.connection.execute
    if is_full(apply.connection, group_id, 1, len(content.payload)):
        detail = f'queue "{names[0]}" is full: {JOBS_MAX} jobs or {JOBS_BYTES_MAX} bytes'
        return Rejection("limit_exceeded", detail)
    queue, name = names
    identity = apply.revision + 1
    apply.emit(JOB_SUBMITTED, str(identity), (queue, identity, name), apply.meta)
    size_bytes = tables.store_content(apply.connection, identity, content)
    priority = PRIORITIES.index(options.get("priority") or _NORMAL)
    _, correlation, _, hops, _ = expand(apply.meta)
    tenant = options.get("tenant")
    turn = 0 if delay_ms else fairness.next_turn(apply.connection, group_id, priority, tenant)
    execute(
        "INSERT INTO jobs(id, group_id, name, state, priority, turn, due_ms, size_bytes, tenant,"
        " order_key, limit_key, limit_jobs, unique_key, correlation, hops, submitted_ms, attempt,"
        " losses, is_cancelling, leads)"
        " VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, 0, 0, 0)",
        (
            identity, group_id, name, SCHEDULED if delay_ms else READY, priority, turn,
            apply.steady_ms + delay_ms if delay_ms else None, size_bytes, tenant,
            options.get("key"), options.get("concurrency_key"), options.get("concurrency") or 1,
            options.get("unique_key"), correlation, hops, apply.wall_ms,
        ),
    )  # fmt: skip
    if tags := options.get("tags"):
        rows = [(tag, identity) for tag in dict.fromkeys(tags)]
        apply.connection.executemany("INSERT INTO job_tags VALUES(?, ?)", rows)
    execute(
        "UPDATE job_queues SET jobs = jobs + 1, bytes = bytes + ? WHERE group_id = ?",
        (size_bytes, group_id),
    )
    return [identity, True]


def _find_duplicate(apply: Apply, group_id: int, options: dict[str, Any]) -> Job | None:
    """The job that has the unique key now: one that is not over or, with a window, was submitted in
    it. Nobody has to give the key back: whether it is free follows from the job."""
    unique_key, unique_ms = options.get("unique_key"), options.get("unique_ms")
    if unique_key is None:
        return None
    known = tables.unfinished(apply.connection, group_id, unique_key)
    if known is not None or unique_ms is None:
        return known
    row: Any = apply.connection.execute(
        f"SELECT {tables.COLUMNS} FROM jobs WHERE group_id = ? AND unique_key = ?"
        " AND ended_ms > ?3 AND submitted_ms > ?3 ORDER BY id DESC LIMIT 1",
        (group_id, unique_key, apply.wall_ms - unique_ms),
    ).fetchone()
    return None if row is None else Job(*row)


def _resolve_duplicate(
    apply: Apply, group_id: int, known: Job, delay_ms: int, if_exists: str
) -> list[Any] | Rejection | None:
    """The answer of a second submission; None: it is a job of its own. What has begun is neither
    replaced nor moved: it may not have seen what the new one is about."""
    if if_exists == RETURN:
        return [known.id, False]
    if if_exists == REFUSE:
        detail = f'job {known.id} has the unique key "{known.unique_key}"'
        return Rejection("job_exists", detail)
    queue = leasing_groups.load_by_id(apply, group_id)
    assert isinstance(queue, Queue), "the group of a job"
    if if_exists == CANCEL:
        cancel_one(apply, queue, known)
        return None
    if known.state not in (SCHEDULED, READY, HELD):
        return None
    if if_exists == REPLACE:
        queue.cancel(known)
        return None
    queue.move_to(known, delay_ms)
    return [known.id, False]


def _delay_ms(apply: Apply, options: dict[str, Any]) -> int:
    at_ms, delay_ms = options.get("at_ms"), options.get("delay_ms")
    return max(0, at_ms - apply.wall_ms) if at_ms is not None else delay_ms or 0
