"""Create, configure and list queues. The first job or worker creates a queue implicitly.

A queue is a competing consumer group whose members are its workers. So some of its options are
settings of that group, and the others are columns of `job_queues`.
"""

from typing import Any, Final

import apsw

from pubsub import groups
from pubsub.apply import Apply
from pubsub.group_state import backoff, group_settings, job_retention
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_settings import JOBS, Settings
from tremula.events.topics import did_you_mean, validate_name
from tremula.jobs.backoff import DEFAULT_DELAYS_MS, JOB_RETRIES
from tremula.jobs.retention import QUEUE_KEEP_MS
from tremula.jobs.states import NAMES, RUNNING
from tremula.jobs.validation import QUEUE_PREFIX, queue_options_at, validate_options
from tremula.limits.events import (
    IN_FLIGHT_MAX,
    JOBS_BYTES_MAX,
    JOBS_MAX,
    NAME_BYTES_MAX,
    READ_ROWS_MAX,
)
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

LOSSES_MAX: Final = 3  # Sidekiq gives up after three, Kafka's share groups after five
_SETTINGS: Final = Settings(
    JOBS, protected=False, max_deliveries=JOB_RETRIES.max_attempts, backoff_ms=DEFAULT_DELAYS_MS,
    max_in_flight=IN_FLIGHT_MAX,
)  # fmt: skip
_PATTERN: Final = "hooks.job"
"""The pattern of a queue's group. It matches no event, so the group has no lag and no losses."""
_GROUP_OPTIONS: Final = {
    "lease_ms": "lease_ms", "max_attempts": "max_deliveries", "backoff_ms": "backoff_ms",
    "concurrency": "max_in_flight",
}  # fmt: skip
"""Options that are settings of the group."""
_QUEUE_ONLY_OPTIONS: Final = ("keep_ms", "losses_max", "rate_jobs", "rate_ms")
_IDEMPOTENT_SINCE: Final = 10  # entry version


def open_queue(apply: Apply, queue: Any) -> int | Rejection:
    """Return the id of a queue's group, and create the queue if it does not exist. Hot path."""
    if isinstance(queue, str):
        group_id = apply.connection.execute(
            "SELECT group_id FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?",
            (QUEUE_PREFIX + queue,),
        ).get
        if group_id is not None:
            return int(group_id)
    problem = validate_name(queue, "queue")
    if problem is None and len(queue.encode()) > NAME_BYTES_MAX - len(QUEUE_PREFIX):
        problem = f"queue: longer than {NAME_BYTES_MAX - len(QUEUE_PREFIX)} bytes"
    if problem is not None:
        return malformed(problem)
    group = QUEUE_PREFIX + queue
    if tables.load_group(apply.connection, group) is not None:
        return Rejection("wrong_mode", f'there is a consumer group "{group}" that reads events')
    floor = groups.create(
        apply, group, _PATTERN, partitions=1, start="latest", version=0, settings=_SETTINGS
    )
    if isinstance(floor, Rejection):
        return floor
    row = tables.load_group(apply.connection, group)
    assert row is not None, "just written"
    apply.connection.execute(
        "INSERT INTO job_queues VALUES(?, 0, 0, 0, 0, ?, ?, 1, 0, 0)",
        (row.id, QUEUE_KEEP_MS, LOSSES_MAX),
    )
    backoff.define(apply, row.id, {"backoff_ms": None})
    return row.id


def define(apply: Apply, queue: Any, options: Any = None) -> bool | Rejection:
    """Apply `queue.define [queue, options]`, which creates the queue if it does not exist.

    Only the named options change, and nil restores a default.
    """
    options = {} if options is None else options
    if problem := validate_options(options, queue_options_at(apply.version)):
        return malformed(f"queue.define: {problem}")
    group_id = open_queue(apply, queue)
    if isinstance(group_id, Rejection):
        return group_id
    if not options:
        return True
    settings = group_settings.load(apply.connection, group_id)
    defaults = {"keep_ms": QUEUE_KEEP_MS, "losses_max": LOSSES_MAX, "rate_jobs": 1, "rate_ms": 0}
    for name, value in options.items():
        if name in _GROUP_OPTIONS:
            shared = _GROUP_OPTIONS[name]
            changed: Any = getattr(_SETTINGS, shared) if value is None else value
            changed = tuple(changed) if isinstance(changed, list) else changed
            named: dict[str, Any] = {shared: changed}
            settings = settings._replace(**named)
        elif name in _QUEUE_ONLY_OPTIONS:
            _set_option(apply, group_id, name, defaults[name] if value is None else value)
    group_settings.store(apply.connection, group_id, settings)
    backoff.define(apply, group_id, options)
    return True


def _set_option(apply: Apply, group_id: int, name: str, value: int) -> None:
    """Store an option. A changed rate refills the token bucket: it has been full since time 0."""
    if apply.version < _IDEMPOTENT_SINCE:
        _released_set_option(apply, group_id, name, value)
        return
    apply.connection.execute(
        f"UPDATE job_queues SET {name} = ?1,"
        f" full_us = iif(?3 AND {name} != ?1, 0, full_us) WHERE group_id = ?2",
        (value, group_id, name.startswith("rate_")),
    )


def show(connection: apsw.Connection, queue: str) -> dict[str, Any] | Rejection:
    """Return one queue, in the format of `listing`."""
    found = _listing(connection, "name = ?", queue)
    return found[0] if found else unknown_queue(connection, queue)


def listing(
    connection: apsw.Connection, after: str = "", limit: int = READ_ROWS_MAX, search: str = ""
) -> list[dict[str, Any]]:
    """Return queues by name, with their counts of waiting, running and ended jobs."""
    return _listing(connection, "name > ?", after, limit, search)


def _listing(
    connection: apsw.Connection, where: str, queue: str, limit: int = 1, search: str = ""
) -> list[dict[str, Any]]:
    rows: list[Any] = connection.execute(
        "SELECT id, name, jobs, bytes, ended, dead_held, claimed, in_flight, keep_ms, losses_max,"
        f" rate_jobs, rate_ms, {group_settings.is_stopped_sql('id')},"
        " (SELECT count(*) FROM group_members AS m WHERE m.group_id = id)"
        " FROM job_queues AS q JOIN consumer_groups ON id = q.group_id"
        f" JOIN competing_groups AS c ON c.group_id = id WHERE {where}"
        " AND instr(lower(substr(name, ?)), lower(?)) ORDER BY name LIMIT ?",
        (QUEUE_PREFIX + queue, len(QUEUE_PREFIX) + 1, search, limit),
    ).fetchall()
    found = []
    for group_id, name, jobs, size, ended, dead, claimed, running, *own, paused, workers in rows:
        settings = group_settings.load(connection, group_id)
        shared = {each: getattr(settings, setting) for each, setting in _GROUP_OPTIONS.items()}
        if max_ms := backoff.of_queue(connection, group_id, settings.backoff_ms).max_ms:
            shared |= {"backoff_ms": settings.backoff_ms[:1], "backoff_max_ms": max_ms}
        found.append({
            "queue": name.removeprefix(QUEUE_PREFIX),
            "paused": bool(paused), "workers": workers,
            "waiting": jobs - ended - dead - running, NAMES[RUNNING]: running,
            "dead": dead, "ended": ended, "claimed": claimed, "bytes": size,
            "options": {**shared, **dict(zip(_QUEUE_ONLY_OPTIONS, own, strict=True))},
        })  # fmt: skip
    return found


def is_full(
    connection: apsw.Connection, group_id: int, more_jobs: int = 0, more_bytes: int = 0
) -> bool:
    """Check whether a queue would exceed its limits with these additional jobs and bytes."""
    jobs, size = connection.execute(
        "SELECT jobs, bytes FROM job_queues WHERE group_id = ?", (group_id,)
    ).get
    if jobs + more_jobs <= JOBS_MAX and size + more_bytes <= JOBS_BYTES_MAX:
        return False
    # Finished jobs within the retention budget must not keep new jobs out.
    jobs -= job_retention.count_trimmed(connection, group_id)
    budget = job_retention.load_budget(connection)
    size -= min(budget.details_bytes, budget.bytes_max)
    return bool(jobs + more_jobs > JOBS_MAX or size + more_bytes > JOBS_BYTES_MAX)


def unknown_queue(connection: apsw.Connection, queue: object) -> Rejection:
    """Return the rejection for a queue that does not exist."""
    if not isinstance(queue, str):
        return malformed("queue: expected a string")
    names = connection.execute(
        "SELECT name FROM job_queues JOIN consumer_groups ON id = group_id ORDER BY name LIMIT ?",
        (READ_ROWS_MAX,),
    )
    hint = did_you_mean(queue, [name.removeprefix(QUEUE_PREFIX) for (name,) in names])
    return Rejection("unknown_queue", f'there is no queue "{queue}"{hint}')


def _released_set_option(apply: Apply, group_id: int, name: str, value: int) -> None:
    """Before entry version 10, every option refilled the token bucket."""
    statement = f"UPDATE job_queues SET {name} = ?, full_us = 0 WHERE group_id = ?"
    apply.connection.execute(statement, (value, group_id))
