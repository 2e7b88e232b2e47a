"""Deliver signals to the waits of a run, or buffer them until it waits.

A *signal* is a named message to one workflow run. It has the form of an event, but is not in the
event log. Each signal ends one wait, which stores it in its journal entry. A wait for a signal is
registered with an empty pattern and the key `RUN/NAME`.
"""

from typing import Any

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.publishing import publish_problem
from cluster.features.workflows import details, journal, table
from cluster.features.workflows.recent_signals import RecentSignal, RecentSignals
from cluster.features.workflows.table import EntryRow
from pubsub.group_state import job_renames
from pubsub.group_state.job_renames import Address
from tremula.events import sources
from tremula.events.event import Event, expand_meta
from tremula.jobs import states
from tremula.jobs.retention import KEEP_SINCE
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.workflows import SIGNAL_BYTES_MAX, SIGNALS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED


def signal(
    apply: ApplyContext,
    queue: Any,
    name: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    run: Any,
    optional: Any = None,
) -> int | Rejection:
    """Apply `workflow.signal`."""
    if problem := publish_problem(name, None, payload, content_type, headers, "workflow.signal"):
        return problem
    if not (is_text(queue, NAME_BYTES_MAX) and (is_count(run) or is_text(run, NAME_BYTES_MAX))):
        return malformed("workflow.signal: expected a queue, and a job id or a unique key")
    if not (optional is None or isinstance(optional, bool)):
        return malformed("workflow.signal: optional must be true or false")
    data = (payload, content_type, headers)
    size = len(msgpack.packb((name, data)))
    if size > SIGNAL_BYTES_MAX:
        return malformed(f"a signal has at most {SIGNAL_BYTES_MAX} bytes: put the data under a key")
    found = table.find_job(
        apply.connection, queue, run, by_generated_id=apply.version >= details.SINCE
    )
    if isinstance(found, Rejection):
        if apply.version >= KEEP_SINCE:
            found = table.with_retention(apply.connection, queue, run, found)
        return 0 if optional else found  # retention may have removed a run that has ended
    current_queue, job = found
    if current_queue != queue and not _was_in(apply, queue, Address(current_queue, job.name)):
        return Rejection("unknown_job", f"run {run} was moved: signal it in its new queue")
    if job.state in (states.COMPLETED, states.CANCELLED):
        return 0 if optional else Rejection("run_ended", f"run {run} is {states.NAMES[job.state]}")
    origin = (*expand_meta(apply.meta), apply.wall_ms, apply.log_index)
    event = msgpack.packb(
        Event(apply.revision, name, None, data, *origin, ordinal=0, size_bytes=size)
    )
    if not _deliver(apply, job.id, name, event):
        query = "SELECT count(*), coalesce(max(number), 0) FROM workflow_signals WHERE run = ?"
        count, last = apply.execute(query, (job.id,)).get
        if count >= SIGNALS_MAX:
            detail = (
                f"run {run} has {SIGNALS_MAX} buffered signals: retry when it has received some"
            )
            return Rejection("limit_exceeded", detail)
        _buffer(apply, job.id, last + 1, name, event)
    _note_for_map(apply, queue, job.name, name)
    return job.id


def give_back(apply: ApplyContext, entry: EntryRow) -> None:
    """Offer the signal that a wait has taken, if any, to the next wait, ahead of newer signals."""
    if entry.source is None or entry.event is None:
        return
    kind, name, *_ = table.unpack_list(entry.sources)[entry.source]
    if kind == "signal" and not _deliver(apply, entry.run, name, entry.event):
        query = "SELECT coalesce(min(number), 1) FROM workflow_signals WHERE run = ?"
        first = apply.execute(query, (entry.run,)).get
        _buffer(apply, entry.run, first - 1, name, entry.event)


def _note_for_map(apply: ApplyContext, queue: str, workflow: str, name: str) -> None:
    source = sources.in_meta(apply.meta)
    _, _, causation_id, _, _ = expand_meta(apply.meta)
    recent = apply.states[RecentSignals]
    apply.on_rollback(recent.drop_newest)
    recent.append(
        RecentSignal(queue, workflow, name, source, causation_id, apply.revision, apply.wall_ms)
    )


def _was_in(apply: ApplyContext, queue: str, workflow: Address) -> bool:
    """Check whether its workers have declared that the workflow has moved from or to a queue."""
    return any(each.queue == queue for each in job_renames.linked(apply.connection, *workflow))


def _deliver(apply: ApplyContext, run_id: int, name: str, event: bytes) -> bool:
    """End the oldest wait for a signal. Return False if there is none."""
    waiter = table.next_waiter(
        apply.connection, table.SIGNAL_PATTERN, f"{run_id}/{name}", apply.revision + 1
    )
    if waiter is None:
        return False
    entry = table.entry_at(apply.connection, waiter.run, waiter.number)
    entry.source = waiter.source
    entry.event = event
    journal.resolve(apply, entry, COMPLETED)
    return True


def _buffer(apply: ApplyContext, run_id: int, number: int, name: str, event: bytes) -> None:
    apply.execute("INSERT INTO workflow_signals VALUES(?, ?, ?, ?)", (run_id, number, name, event))
