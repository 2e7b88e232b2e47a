"""Submit a job, and resolve a conflict with an existing job that has the same unique key.

`submit` adds the defaults that the queue's workers have registered, looks for a duplicate, applies
the option `if_exists` to it, and inserts the job. A *derived* unique key is one that was computed
from the job's name and arguments. With `debounce`, each duplicate postpones the start, but not
beyond a latest time that the first submission sets.
"""

from typing import Any, Final

from pubsub import chains
from pubsub.apply import Apply
from pubsub.group_state import (
    deadlines,
    fairness,
    group_tables,
    job_definitions,
    job_renames,
    job_retention,
    leasing_groups,
    rates,
    run_inputs,
)
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_renames import Address
from pubsub.group_state.job_tables import JobRow, SubmittedData
from pubsub.group_state.queue import Queue
from pubsub.jobs import no_defaults
from pubsub.jobs.backfill import record_overrides
from pubsub.jobs.changes import cancel_one, load_job
from pubsub.jobs.queues import is_full, open_queue
from tremula.events.event import JOB_SUBMITTED, expand_meta
from tremula.jobs import unique_keys
from tremula.jobs.defaults import with_defaults
from tremula.jobs.retention import (
    EXPLICIT_WINDOW,
    KEEP_SINCE,
    RUN_HEADER,
    WINDOW_HEADER,
    has_run_id,
    reused_id,
)
from tremula.jobs.states import HELD, READY, SCHEDULED, rank_of
from tremula.jobs.validation import (
    CANCEL,
    NO_DEFAULTS,
    POLICY,
    QUEUE_PREFIX,
    REFUSE,
    REPLACE,
    RESCHEDULE,
    RETURN,
    job_options_at,
    validate_options,
)
from tremula.limits.events import DELAY_MS_MAX, JOBS_BYTES_MAX, JOBS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

_NORMAL: Final = "normal"
WINDOW_KEPT_SINCE: Final = 10
"""From this entry version, a job stores its `unique_ms`, and is kept at least that long."""
EARLIER_KEYS_SINCE: Final = 10
KEPT_WHEN_FULL_SINCE: Final = 12
_STORED_OPTIONS: Final = (*POLICY, "unique_ms")
DEBOUNCE_MAX_FACTOR: Final = 10  # the default of `debounce_max`, as for handlers
_Content = tuple[bytes, str | None, dict[str, str] | None]  # the payload, its type, and headers


def submit(
    apply: Apply,
    queue: Any,
    name: str,
    payload: bytes,
    content_type: str | None,
    headers: dict[str, str] | None,
    options: Any,
) -> list[Any] | Rejection:
    """Submit a job and return `[id, whether it is new]`, creating the queue if necessary.

    The caller has validated the content and the name, which is a topic.
    """
    takes_defaults = not no_defaults.is_marked(options, apply.version)
    if not takes_defaults:
        options = {option: value for option, value in options.items() if option != NO_DEFAULTS}
    if options is None:
        options = {}
    elif problem := validate_options(options, job_options_at(apply.version)):
        return malformed(f"job.submit: {problem}")
    group_id = open_queue(apply, queue)
    if isinstance(group_id, Rejection):
        return group_id
    if not takes_defaults:
        options[NO_DEFAULTS] = True  # for `record_overrides`
    content = (payload, content_type, headers)
    if addresses := job_renames.linked(apply.connection, queue, name):
        return _submit_renamed(apply, addresses, content, options)
    return _submit(apply, group_id, (queue, name), content, options)


def _submit_renamed(
    apply: Apply, addresses: list[Address], content: _Content, options: dict[str, Any]
) -> list[Any] | Rejection:
    """Submit a job where it has a duplicate, or else where its function is now."""
    connection, given, key = apply.connection, addresses[0], options.get("unique_key")
    present = job_renames.successor(connection, given) or given
    candidates = {}
    for address in (present, *addresses):
        if group := group_tables.load_group(connection, QUEUE_PREFIX + address.queue):
            own_key = key and job_renames.translate_key(key, addresses, address.name)
            candidates[address] = group.id, own_key
    unique_ms = options.get("unique_ms")
    taken = (
        each
        for each, (group_id, own_key) in candidates.items()
        if _find_duplicate(apply, group_id, own_key, unique_ms, _own_name(apply, each.name))
    )
    chosen = next(taken, present)
    group_id, own_key = candidates[chosen]
    own_options = options if key is None else {**options, "unique_key": own_key}
    result = _submit(apply, group_id, chosen, content, own_options)
    if isinstance(result, Rejection):
        return result
    job_id, is_new = result
    if chosen.queue != given.queue:
        connection.execute("INSERT OR IGNORE INTO job_moves VALUES(?, ?)", (job_id, given.queue))
    if is_new and chosen != present:  # it has replaced its duplicate
        job_renames.review(apply, group_id)
    return result


def _submit(
    apply: Apply, group_id: int, address: tuple[str, str], given: _Content, options: dict[str, Any]
) -> list[Any] | Rejection:
    """Submit a job with valid options. Hot path."""
    queue, name = address
    payload, content_type, headers = given
    if NO_DEFAULTS not in options and (
        defaults := job_definitions.defaults_of(apply.connection, group_id, name)
    ):
        options = with_defaults(options, defaults, name, payload)
    if not options:
        content = SubmittedData(payload, content_type, headers, {}, apply.meta)
        return _insert(apply, group_id, (queue, name), 0, options, content)
    delay_ms = _delay_ms(apply, options)
    if delay_ms > DELAY_MS_MAX:
        return malformed(f"job.submit: at_ms: at most {DELAY_MS_MAX} ms from now")
    unique_key, unique_ms = options.get("unique_key"), options.get("unique_ms")
    known = _find_duplicate(apply, group_id, unique_key, unique_ms, _own_name(apply, name))
    if known is None and options.get("if_exists") in (REFUSE, REPLACE, CANCEL):
        known = _find_duplicate(apply, group_id, unique_key, unique_ms)  # these return no other job
    has_id = apply.version >= run_inputs.SINCE and has_run_id(name, options, headers)
    if has_id and headers and RUN_HEADER in headers:
        headers = {each: text for each, text in headers.items() if each != RUN_HEADER} or None
    if (
        known
        and has_id
        and not options.get("if_exists")
        and run_inputs.differs(apply, known.id, payload)
    ):
        return Rejection("job_exists", reused_id(name, known.id))
    may_be_derived = unique_key is not None and unique_keys.has_derived_form(unique_key, name)
    if known is None and may_be_derived:
        known = _find_by_bytes(apply, group_id, name, payload, unique_ms)
    if_exists: str | None = options.get("if_exists") or RETURN
    latest_ms = None
    if options.get("debounce_ms") is not None:
        if_exists, latest_ms = _debounce(apply, known, options)
        delay_ms = min(options["debounce_ms"], latest_ms - apply.steady_ms)
    if known is not None and if_exists is not None:
        if if_exists in (REPLACE, CANCEL) and _is_too_full_to_replace(apply, group_id, payload):
            return _reject_full(queue)
        if if_exists == RETURN:
            apply.jobs.on_duplicate(known.id, headers)
        result = _resolve_duplicate(apply, group_id, known, delay_ms, if_exists)
        if result is not None:
            return result
    policy = {each: options[each] for each in _STORED_OPTIONS if options.get(each) is not None}
    if apply.version < WINDOW_KEPT_SINCE:
        policy.pop("unique_ms", None)
    if headers and WINDOW_HEADER in headers and apply.version >= KEEP_SINCE:
        policy[EXPLICIT_WINDOW] = True  # a run's restart replaces its headers
        headers = {each: text for each, text in headers.items() if each != WINDOW_HEADER} or None
    content = SubmittedData(
        payload, content_type, headers, policy, chains.meta_after(apply, delay_ms)
    )
    result = _insert(apply, group_id, (queue, name), delay_ms, options, content)
    if has_id and not isinstance(result, Rejection):
        run_inputs.record(apply, result[0], payload)
    if latest_ms is not None and not isinstance(result, Rejection):
        apply.connection.execute("INSERT INTO job_debounces VALUES(?, ?)", (result[0], latest_ms))
    return result


def _insert(
    apply: Apply,
    group_id: int,
    names: tuple[str, str],
    delay_ms: int,
    options: dict[str, Any],
    content: SubmittedData,
) -> list[Any] | Rejection:
    execute = apply.connection.execute
    if is_full(apply.connection, group_id, 1, len(content.payload)):
        return _reject_full(names[0])
    queue, name = names
    job_id = apply.revision + 1
    apply.emit(JOB_SUBMITTED, str(job_id), (queue, job_id, name), content.meta)
    size_bytes = tables.store_content(apply.connection, job_id, content)
    if size_bytes >= tables.SUMMARIZED_FROM_BYTES and apply.version >= tables.SLICED_BY_BYTES_SINCE:
        tables.store_summary(apply.connection, job_id, content)
    priority = rank_of(options.get("priority") or _NORMAL)
    _, correlation, _, hops, _ = expand_meta(content.meta)
    tenant = options.get("tenant")
    state, turn = SCHEDULED, 0
    if not delay_ms and options.get("rate_ms") is None:
        state = READY
        turn = fairness.next_turn(apply, group_id, priority, tenant, options.get("key"))
    execute(
        "INSERT INTO jobs(id, group_id, name, state, priority, turn, due_ms, size_bytes, tenant,"
        " order_key, limit_key, limit_jobs, unique_key, correlation, hops, submitted_ms, attempt,"
        " losses, is_cancelling, leads)"
        " VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, 0, 0, 0)",
        (
            job_id, group_id, name, state, priority, turn,
            apply.steady_ms + delay_ms if delay_ms else None, size_bytes, tenant,
            options.get("key"), options.get("concurrency_key"), options.get("concurrency") or 1,
            options.get("unique_key"), correlation, hops, apply.wall_ms,
        ),
    )  # fmt: skip
    if tags := options.get("tags"):
        # One statement takes a third of the time. OR IGNORE skips a repeated tag.
        rows = "(?1, ?2)" + ", (?1, ?)" * (len(tags) - 1)
        execute(f"INSERT OR IGNORE INTO job_tags(id, tag) VALUES {rows}", (job_id, *tags))
    execute(
        "UPDATE job_queues SET jobs = jobs + 1, bytes = bytes + ? WHERE group_id = ?",
        (size_bytes, group_id),
    )
    if options:
        _set_limits(apply, job_id, name, delay_ms, options)
        record_overrides(apply, job_id, options)
    if content.headers:
        apply.jobs.on_submitted(job_id, content.headers)
    return [job_id, True]


def _set_limits(
    apply: Apply, job_id: int, name: str, delay_ms: int, options: dict[str, Any]
) -> None:
    """Store the deadline, the expiry and the rate of a new job."""
    if options.get("deadline_ms") is not None:
        deadlines.set_deadline(apply, job_id, options["deadline_ms"])
    if options.get("expires_ms") is not None:
        deadlines.set_expiry(apply, job_id, delay_ms, options["expires_ms"])
    if options.get("rate_ms") is not None:
        rates.set_rate(apply, job_id, name, options)
        if not delay_ms:
            found = load_job(apply, job_id)
            assert found is not None, "just written"
            queue, job = found
            queue.make_ready(job)


def _debounce(
    apply: Apply, known: JobRow | None, options: dict[str, Any]
) -> tuple[str | None, int]:
    """Return the `if_exists` for a debounced submission, and its latest start on the steady clock.

    With None, the existing job stays as it is, and the new one begins another period.
    """
    if_exists = options.get("if_exists") or REPLACE
    longest_ms = options.get("debounce_max_ms") or DEBOUNCE_MAX_FACTOR * options["debounce_ms"]
    own_latest_ms = apply.steady_ms + longest_ms
    if known is None or known.started_ms is not None:
        return None, own_latest_ms
    query = "SELECT latest_ms FROM job_debounces WHERE id = ?"
    latest_ms = apply.connection.execute(query, (known.id,)).get
    if latest_ms is None:  # it was submitted without `debounce`
        return None, own_latest_ms
    if latest_ms > apply.steady_ms:
        return if_exists, latest_ms
    # The existing job has reached its latest start, and must keep its position in the queue.
    # Otherwise it would never start while there is a backlog.
    return (RETURN if if_exists == RESCHEDULE else None), own_latest_ms


def _own_name(apply: Apply, name: str) -> str | None:
    """Return the name that a duplicate must have. In older entries it may have any."""
    return name if apply.version >= run_inputs.SINCE else None


def _find_duplicate(
    apply: Apply,
    group_id: int,
    unique_key: str | None,
    unique_ms: int | None,
    name: str | None = None,
) -> JobRow | None:
    """Return the job that holds the unique key: one that is unfinished, or was submitted within the
    window. The key is never released explicitly, because the job's row shows whether it is free."""
    if unique_key is None:
        return None
    known = tables.unfinished(apply.connection, group_id, unique_key, name)
    if known is not None or unique_ms is None:
        return known
    row: Any = apply.connection.execute(
        f"SELECT {tables.COLUMNS} FROM jobs WHERE group_id = ? AND unique_key = ?"
        " AND ended_ms > ?3 AND submitted_ms > ?3 AND name = coalesce(?4, name)"
        " ORDER BY id DESC LIMIT 1",
        (group_id, unique_key, apply.wall_ms - unique_ms, name),
    ).fetchone()
    if row is not None:
        return None if job_retention.has_freed_id(apply, row[0]) else JobRow(*row)
    row = apply.connection.execute(
        f"SELECT {tables.COLUMNS} FROM jobs WHERE group_id = ? AND unique_key = ?"
        " AND name = coalesce(?, name) ORDER BY ended_ms DESC, id DESC LIMIT 1",
        (group_id, unique_key, name),
    ).fetchone()
    if row is None or not apply.jobs.keeps_unique_key(row[0]):
        return None
    return None if job_retention.has_freed_id(apply, row[0]) else JobRow(*row)


def _find_by_bytes(
    apply: Apply, group_id: int, name: str, payload: bytes, unique_ms: int | None
) -> JobRow | None:
    """Find a stored duplicate whose key was derived without normalizing JSON."""
    if apply.version < EARLIER_KEYS_SINCE:
        return None
    return _find_duplicate(apply, group_id, unique_keys.key_of_bytes(name, payload), unique_ms)


def _is_too_full_to_replace(apply: Apply, group_id: int, payload: bytes) -> bool:
    """Check for space early, so that a duplicate which the queue refuses cancels no job."""
    if apply.version < KEPT_WHEN_FULL_SINCE:
        return False
    return is_full(apply.connection, group_id, 1, len(payload))


def _resolve_duplicate(
    apply: Apply, group_id: int, known: JobRow, delay_ms: int, if_exists: str
) -> list[Any] | Rejection | None:
    """Apply `if_exists` and return the result, or None if a new job must be inserted.

    A job that has started is neither replaced nor rescheduled: it may have missed the new job's
    input.
    """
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
    queue.reschedule(known, delay_ms)
    return [known.id, False]


def _delay_ms(apply: Apply, options: dict[str, Any]) -> int:
    at_ms, delay_ms = options.get("at_ms"), options.get("delay_ms")
    return max(0, at_ms - apply.wall_ms) if at_ms is not None else delay_ms or 0


def _reject_full(queue: str) -> Rejection:
    detail = f'queue "{queue}" is full: {JOBS_MAX} jobs or {JOBS_BYTES_MAX} bytes'
    return Rejection("limit_exceeded", detail)
