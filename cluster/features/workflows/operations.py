"""The operations with which a worker advances a run. Each needs the job's fencing token.

A *run* is a job that executes a workflow function. Its *journal* has a named *entry* for each step,
so that a later attempt can replay the function without repeating the steps. Most operations here
open an entry, decide its state, and return `[entry number, state]`. An entry that has ended is
returned unchanged, so a repeated request is harmless.

`effects` is empty or has one *unit*, `[run, [[operation, args], ...], traceparent?]`. These are the
writes that commit together with the entry. `call` has the details for replays (details.py).
"""

from collections.abc import Iterator
from typing import Any, Final

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.nesting import Unapplied
from cluster.core.machine.operations import is_text
from cluster.core.machine.publishing import publish_problem
from cluster.features.workflows import (
    cleanups,
    deadlocks,
    details,
    journal,
    origins,
    retries,
    table,
)
from cluster.features.workflows.origin_table import NO_ORIGIN
from cluster.features.workflows.table import Task
from cluster.features.workflows.waits import validate_sources
from pubsub.group_state import (
    conflict_queues,
    contention,
    deadlines,
    job_definitions,
    job_outputs,
    job_tables,
    rates,
)
from pubsub.group_state.conflict_queues import Member
from pubsub.group_state.effect_unit import apply_unit, is_traced, validate_operations
from pubsub.group_state.group_tables import load_group
from pubsub.group_state.queue import Queue
from pubsub.jobs import no_defaults
from pubsub.jobs.changes import load_job
from tremula.jobs.options import PARENT_HEADER
from tremula.jobs.validation import QUEUE_PREFIX, REFUSE
from tremula.limits.events import DELAY_MS_MAX
from tremula.limits.workflows import (
    CHILDREN_MAX,
    CHILDREN_STARTED_MAX,
    RECEIPTS_MAX,
    RESTART_SOURCES_MAX,
    STATUS_BYTES_MAX,
    WARNING_BYTES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.read_sets import CONFLICT, RETRIED
from tremula.values.rejection import Rejection
from tremula.workflows.entries import CANCELLED, COMPLETED, FAILED, READY, RESTART_ENTRY, WAITING

CHILD_BYTES: Final = 64  # what a child adds to the journal before it has a result
# Positions in the arguments of `job.submit`
_HEADERS: Final = 4
_OPTIONS: Final = 5
VETO_REFUSAL: Final = "veto.refuse"  # accepting another internal effect needs an entry version


def begin_attempt(apply: ApplyContext, run: table.RunRow) -> list[Any]:
    """Apply `workflow.begin`, and return what the worker needs before it calls the function."""
    if run.has_died:
        retries.reopen_fatal_entries(apply, run)
    run.is_woken = run.has_died = False
    table.store(apply.connection, run)
    # These two options apply to the start of a run, and not each time that it resumes.
    deadlines.remove_expiry(apply, run.id)
    rates.remove_rate(apply, run.id)
    query = "SELECT unique_key, submitted_ms, correlation NOT NULL FROM jobs WHERE id = ?"
    unique_key, submitted_ms, has_cause = apply.execute(query, (run.id,)).get
    entries = run.next_number - run.first_number
    is_cancelled = run.cancellation == table.REQUESTED
    begun = [unique_key, entries, run.restarts, is_cancelled, submitted_ms]
    if apply.version < details.SINCE:
        return begun
    origin = origins.origin_of(apply.connection, run.id) if has_cause else NO_ORIGIN
    has_timers = True  # the cluster can record the timers of the function's event loop
    begun += [origin.start_revision, has_timers]
    if apply.version < details.CLEAN_STOPS_SINCE:
        return _released_begun(apply.version, begun)
    begun.append(journal.take_clean_stop(apply, run))
    if apply.version >= cleanups.SINCE:
        has_cleanups = True
        begun.append(has_cleanups)
    return begun


begin: Final = journal.under_lease(begin_attempt)


@journal.under_lease
def step(
    apply: ApplyContext,
    run: table.RunRow,
    effects: Any,
    name: Any,
    is_cleanup: Any,
    took_ms: Any,
    result: Any = None,
    error: Any = None,
    retry_ms: Any = None,
    call: Any = None,
    start: Any = None,
) -> list[Any] | Rejection:
    """Apply `workflow.step`: record one attempt of a step, and commit its effects. Hot path."""
    if not (_is_duration(took_ms) and (retry_ms is None or _is_duration(retry_ms))):
        return malformed(f"workflow.step: a duration is at most {DELAY_MS_MAX} ms")
    bytes_max = job_tables.result_bytes_max(apply.version)
    if not (isinstance(error, str | None) and (result is None or is_text(result, bytes_max))):
        return malformed(f"workflow.step: expected an error, or {bytes_max} bytes of JSON")
    call = details.parse(apply, call)
    if isinstance(call, Rejection):
        return call
    entry = journal.open_entry(apply, run, name, "step", will_wait=retry_ms is not None)
    if isinstance(entry, Rejection):
        return entry
    if entry.state != READY:
        return journal.keep(apply, run, entry, call)
    if start is not None and not job_outputs.is_open(apply.connection, run.id, name, start):
        return Rejection("fenced", "the output of this start was dropped")
    entry.attempts += 1
    entry.started_ms = min(entry.started_ms, apply.wall_ms - took_ms)
    entry.result = result
    if apply.version >= details.SINCE:
        entry.revision = apply.revision
    size = len((result or "").encode())
    if error is not None:
        size += journal.add_failure(apply, entry, error)

    member = Member(run.id, name)
    if not is_cleanup and journal.is_cancelled(run, call):
        state = CANCELLED
    elif error is None:
        refusal = validate_unit(apply, effects) or _apply_effects(apply, run.id, effects, member)
        if refusal:
            return _pause_step(apply, run, name, call, refusal)
        state = COMPLETED
    elif retry_ms is None:
        state = FAILED
    else:
        state = WAITING
        entry.due_ms = apply.steady_ms + retry_ms
    contention.withdraw(apply, member)
    if run.id in apply.followed_jobs:
        job_outputs.close_epoch(apply, run.id, name, start if state == COMPLETED else None)
    return journal.save(apply, run, entry, state, call, size)


@journal.under_lease
def cleanup(
    apply: ApplyContext, run: table.RunRow, name: Any, kind: Any, call: Any
) -> list[Any] | Rejection:
    """Apply `workflow.cleanup`: mark an entry that is about to start, and add it if it is new."""
    if kind not in ("step", "children", "call"):
        return malformed("workflow.cleanup: expected the kind step, children or call")
    call = details.parse(apply, call)
    if isinstance(call, Rejection):
        return call
    entry = journal.open_entry(apply, run, name, kind, will_wait=False)
    if isinstance(entry, Rejection):
        return entry
    cleanups.mark(apply, entry)
    if entry.number < run.next_number:
        return journal.keep(apply, run, entry, call)
    response = journal.save(apply, run, entry, READY, call)
    entry.ended_ms = None
    table.store(apply.connection, entry)
    return response


@journal.under_lease
def spawn(
    apply: ApplyContext,
    run: table.RunRow,
    effects: Any,
    name: Any,
    first: Any,
    total: Any,
    call: Any = None,
) -> list[Any] | Rejection:
    """Apply `workflow.spawn`: submit child jobs, and make an entry wait for them.

    The `total` children may come in several requests. `first` is how many the earlier ones had.
    """
    if not (is_count(total, 1) and total <= CHILDREN_MAX):
        return malformed(f"one map or gather has at most {CHILDREN_MAX} children: split it")
    call = details.parse(apply, call)
    if isinstance(call, Rejection):
        return call
    entry = journal.open_entry(apply, run, name, "children")
    if isinstance(entry, Rejection):
        return entry
    if entry.state not in (READY, WAITING):
        return journal.keep(apply, run, entry, call)
    jobs = _submissions(apply, run.id, effects)
    if isinstance(jobs, Rejection):
        return jobs
    if first != entry.started or entry.total not in (0, total) or first + len(jobs) > total:
        return malformed(f'"{name}" has started {entry.started} of {entry.total} children')
    if not call.is_cleanup and journal.is_cancelled(run, call):
        entry.total = total
        journal.start_task(apply, Task.CANCEL_CHILDREN, run.id, entry.number)
        return journal.save(apply, run, entry, CANCELLED, call)
    if deadlocks.would_deadlock(apply, run.id, _keys_of(apply, jobs)):
        if entry.started:
            return malformed(deadlocks.ERROR)
        size = journal.add_failure(apply, entry, deadlocks.ERROR)
        return journal.save(apply, run, entry, FAILED, call, size)
    for job in jobs:
        if isinstance(job[_HEADERS], dict | None):
            job[_HEADERS] = {**(job[_HEADERS] or {}), PARENT_HEADER: str(run.id)}
    before = apply.revision
    refusal = _apply_effects(apply, run.id, effects)
    if refusal is not None and refusal.code == "job_exists" and not entry.started:
        # Recorded, so that the function can handle it.
        size = journal.add_failure(apply, entry, f"DuplicateId: {refusal.detail}")
        return journal.save(apply, run, entry, FAILED, call, size)
    if refusal is not None:
        return refusal
    apply.connection.executemany(  # a job's id is the revision of its only event
        "INSERT INTO workflow_children VALUES(?, ?, ?, ?, ?, NULL, NULL, NULL)",
        [(job_id, run.id, entry.number, *job[:2]) for job_id, job in enumerate(jobs, before + 1)],
    )
    origins.record_children(apply, run.id, range(before + 1, before + 1 + len(jobs)))
    entry.total = total
    entry.started += len(jobs)
    if apply.version >= details.SINCE:
        entry.revision = before
    return journal.save(apply, run, entry, WAITING, call, CHILD_BYTES * len(jobs))


@journal.under_lease
def restart(
    apply: ApplyContext, run: table.RunRow, effects: Any, sources: Any
) -> list[Any] | Rejection:
    """Apply `workflow.restart`. The input comes as a submission, so that veto rules check it."""
    jobs = validate_sources(sources, RESTART_SOURCES_MAX) or _submissions(apply, run.id, effects)
    if isinstance(jobs, Rejection):
        return jobs
    queue, name, payload, content_type, headers, _ = jobs[0]
    if problem := publish_problem(name, None, payload, content_type, headers, "workflow.restart"):
        return problem
    found = load_job(apply, run.id)
    mismatch = malformed("workflow.restart: expected the queue and the name of the run")
    if found is None:
        return mismatch
    own_queue, job = found
    if (queue, name) != (own_queue.queue, job.name):
        return mismatch
    job_tables.edit(apply.connection, own_queue.id, run.id, payload, content_type, headers)
    journal.cancel_waiting(apply, run.id)
    table.add_task(apply.connection, Task.PURGE, run.id, run.next_number)
    journal.reset_clean_stops(apply, run.id)
    run.restarts += 1
    run.first_number = run.next_number
    run.size_bytes = 0
    if run.cancellation:
        run.cancellation = table.REQUESTED  # the new journal does not have it yet
    table.store(apply.connection, run)
    entry = table.EntryRow(
        run.id, run.next_number, run.restarts, RESTART_ENTRY, "restart", apply.wall_ms
    )
    entry.sources = msgpack.packb(sources)
    entry.revision = apply.revision
    return journal.save(apply, run, entry, COMPLETED, details.CallDetails())


@journal.under_lease
def note(
    apply: ApplyContext,
    run: table.RunRow,
    receipts: Any,
    warnings: Any,
    status: Any = None,
    deadline_ms: Any = None,
    swallowed: Any = None,
) -> bool | Rejection:
    """Apply `workflow.note`: store details of entries, and the run's status and deadline."""
    if not details.is_list_by_name(receipts, is_count):
        return malformed(f"receipts: expected at most {RECEIPTS_MAX} of [name, position]")
    if not details.is_list_by_name(warnings, lambda text: is_text(text, WARNING_BYTES_MAX)):
        return malformed(f"warnings: expected at most {RECEIPTS_MAX} of [name, a short string]")
    if status is not None and not is_text(status, STATUS_BYTES_MAX):
        return malformed(f"status: expected at most {STATUS_BYTES_MAX} bytes of JSON")
    if deadline_ms is not None and not _is_duration(deadline_ms):
        return malformed(f"deadline_ms: expected at most {DELAY_MS_MAX}")
    if swallowed is not None and not cleanups.is_list_of_pairs(swallowed):
        return malformed(f"swallowed: expected at most {RECEIPTS_MAX} pairs of numbers")
    if swallowed:
        cleanups.mark_swallowed(apply, run.id, swallowed)
    for name, position in receipts:
        details.set_detail(apply, run, name, "position", position)
    for name, text in warnings:
        details.set_detail(apply, run, name, "warning", text)
    if status is not None:
        details.set_status(apply, run.id, status)
    if deadline_ms is not None:
        deadlines.set_deadline(apply, run.id, deadline_ms)
    return True


def _keys_of(apply: ApplyContext, jobs: list[Any]) -> Iterator[tuple[str, str]]:
    """Yield the queue and the key of submissions that have one. They are not validated yet."""
    for queue, name, *_, options in jobs:
        if not (
            isinstance(queue, str) and isinstance(name, str) and isinstance(options, dict | None)
        ):
            continue
        group = load_group(apply.connection, QUEUE_PREFIX + queue)
        defaults = job_definitions.defaults_of(apply.connection, group.id, name) if group else {}
        if no_defaults.is_marked(options, apply.version):
            defaults = {}
        key = (options or {}).get("key", defaults.get("key"))
        if isinstance(key, str):
            yield queue, key


def _is_duration(value: Any) -> bool:
    return is_count(value) and value <= DELAY_MS_MAX


def validate_unit(apply: ApplyContext, units: Any) -> Rejection | None:
    match units:
        case []:
            return None
        case [[_, operations, *rest] as unit] if not rest or is_traced(apply, unit, 3):
            return validate_operations(operations)
    return malformed("effects: expected a list with at most one [run, operations]")


def _pause_step(
    apply: ApplyContext, run: table.RunRow, name: str, call: details.CallDetails, refusal: Rejection
) -> list[Any] | Rejection:
    """Let a step wait for its turn or pause as for a retry, so that its run needs no worker."""
    member = Member(run.id, name)
    is_queued = refusal.code in RETRIED and conflict_queues.is_waiting(apply, member)
    pause_ms = contention.pause_ms(apply, run.id) if refusal.code == CONFLICT else 0
    if not (is_queued or pause_ms):
        return refusal
    entry = journal.open_entry(apply, run, name, "step", will_wait=True)
    if isinstance(entry, Rejection):
        return refusal
    entry.due_ms = None if is_queued else apply.steady_ms + pause_ms
    return Unapplied(journal.save(apply, run, entry, WAITING, call))


def _apply_effects(
    apply: ApplyContext, run_id: int, units: Any, step: Member | None = None
) -> Rejection | None:
    if not units:
        return None
    _, operations, *rest = units[0]
    traceparent = rest[0] if rest else None
    result = apply_unit(apply, run_id, operations, Queue.HOP, traceparent, member=step)
    return result if isinstance(result, Rejection) else None


def _submissions(apply: ApplyContext, run_id: int, units: Any) -> list[Any] | Rejection:
    """Return the arguments of effects that must all submit a new job."""
    if problem := validate_unit(apply, units):
        return problem
    operations = units[0][1] if units else []
    if not 0 < len(operations) <= CHILDREN_STARTED_MAX:
        return malformed(f"expected 1 to {CHILDREN_STARTED_MAX} jobs")
    is_veto = len(operations) == 1 and operations[0][0] == VETO_REFUSAL
    veto = _apply_effects(apply, run_id, units) if is_veto else None
    if veto is not None:
        return veto
    for name, args in operations:
        if name != "job.submit" or len(args) != 6:
            return malformed("children must be submit(...) or start_workflow(...) effects")
        options = args[_OPTIONS]
        if isinstance(options, dict) and options.get("unique_key") is not None:
            if problem := _require_unused_id(apply, options):
                return problem
        elif apply.version < job_definitions.SINCE:
            continue
        elif isinstance(options, dict | None):
            args[_OPTIONS] = {**(options or {}), "unique_key": None}  # not its definition's key
    return [args for _, args in operations]


def _require_unused_id(apply: ApplyContext, options: dict[str, Any]) -> Rejection | None:
    """Keep a run from adopting, and then cancelling, a job that it did not submit."""
    if apply.version < details.SINCE:
        return malformed("a child starts exactly once, so it takes no id or unique key")
    if options.setdefault("if_exists", REFUSE) != REFUSE:
        return malformed("a child needs an unused id, so it takes no if_exists")
    return None


def _released_begun(version: int, begun: list[Any]) -> list[Any]:
    """Before entry version 15, the result of `workflow.begin` had fewer items."""
    *without_timers, _has_timers = begun
    return without_timers if version < details.TIMERS_SINCE else begun
