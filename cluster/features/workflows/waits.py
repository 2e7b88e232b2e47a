"""Waits for events and signals.

A wait first looks back in the log, and then matches each new log entry, so it misses nothing in
between. Apply scans only a short stretch: the worker searches the rest through the event index.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgpack

from cluster.core.machine.access import quota_table
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.publishing import publish_problem
from cluster.features.workflows import journal, table
from cluster.features.workflows.table import CANCELLED, COMPLETED, FAILED, READY, WAITING, Entry
from cluster.features.workflows.wait_index import WaitIndex
from pubsub import log, retention
from pubsub.publishing import topic_tails
from tremula.events.event import Event, expand_meta
from tremula.events.topics import compiled, is_reserved, validate_pattern, validate_topic
from tremula.jobs import states
from tremula.limits.events import DELAY_MS_MAX, NAME_BYTES_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.limits.workflows import (
    LOOK_BACK_COST_MAX,
    SIGNAL_BYTES_MAX,
    SIGNALS_MAX,
    WAIT_SOURCES_MAX,
    WORKFLOW_SLICE_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

BYTES_PER_ITEM: Final = 32 * 1024  # copying or freeing this much costs about one wake-up
_GAP: Final = (
    'retention has removed events of "{}" that this wait may have needed: keep them longer, pass'
    " look_back=False, or retry the run to wait without them"
)
_NEXT_WAIT: Final = (
    "SELECT run, number, source, payer FROM workflow_waits WHERE pattern = ? AND key = ?"
    " AND after < ? ORDER BY after, run, number, source LIMIT 1"
)


@dataclass(slots=True)
class _ScanCost:
    """What the waits of one log entry have spent on looking back."""

    log_index: int = 0
    spent: int = 0


def validate_sources(sources: Any, count_max: int) -> Rejection | None:
    if not isinstance(sources, list) or len(sources) > count_max:
        return malformed(f"expected a list of at most {count_max} events, keys and signals")
    for source in sources:
        if not (isinstance(source, list) and len(source) == 5 and source[0] in ("event", "signal")):
            return malformed('a source is ["event" or "signal", name, key, after, searched_to]')
        kind, name, key, *revisions = source
        if problem := (validate_pattern if kind == "event" else validate_topic)(name):
            return malformed(f"{kind}: {problem}")
        if key is not None and not (key and is_text(key, KEY_BYTES_MAX)):
            return malformed(f"a key must be a string of 1 to {KEY_BYTES_MAX} bytes")
        if not all(each is None or is_count(each) for each in revisions):
            return malformed("a source's revisions must be non-negative integers")
    return None


@journal.under_lease
def wait(
    apply: ApplyContext, run: table.Run, name: Any, sources: Any, timeout_ms: Any = None
) -> list[Any] | Rejection:
    """Apply `workflow.wait`."""
    if problem := validate_sources(sources, WAIT_SOURCES_MAX):
        return problem
    if not (sources if timeout_ms is None else is_count(timeout_ms) and timeout_ms <= DELAY_MS_MAX):
        return malformed(f"expected a duration of at most {DELAY_MS_MAX} ms")
    entry = journal.open_entry(apply, run, name, "wait" if sources else "sleep")
    if isinstance(entry, Rejection):
        return entry
    if entry.state != READY:
        return [entry.number, entry.state]
    entry.sources = packed = msgpack.packb(sources)
    state = CANCELLED if run.cancellation == table.REQUESTED else _look_back(apply, entry, sources)
    if isinstance(state, Rejection):
        return state
    if state == WAITING:
        entry.due_ms = None if timeout_ms is None else apply.steady_ms + timeout_ms
        for position, (kind, pattern, key, *_) in enumerate(sources):
            target = (pattern, key or "") if kind == "event" else ("", f"{run.id}/{pattern}")
            apply.execute(
                "INSERT INTO workflow_waits VALUES(?, ?, ?, ?, ?, ?, ?)",
                (run.id, entry.number, position, *target, apply.base_revision, apply.actor),
            )
            if kind == "event":
                apply.states[WaitIndex].add(*target)
    return journal.save(apply, entry, state, len(packed) + len(entry.event or b""))


def _look_back(apply: ApplyContext, entry: Entry, sources: list[Any]) -> str | Rejection:
    """Give a new wait the oldest event or signal that has already arrived, and return its state."""
    found: list[tuple[int, int, int, bytes]] = []  # revision, number of a signal, source, event
    gap = None
    for position, (kind, name, key, after, searched_to) in enumerate(sources):
        if kind == "signal":
            query = "SELECT number, event FROM workflow_signals WHERE run = ? AND name = ?"
            if row := apply.execute(f"{query} ORDER BY number LIMIT 1", (entry.run, name)).get:
                found.append((table.unpack_list(row[1])[0], row[0], position, row[1]))
        elif after is not None and _may_have_events(apply, name, after):
            event = _scan(apply, name, key, max(after, searched_to or 0))
            if isinstance(event, Rejection):
                return event
            if event is not None:
                found.append((event.revision, 0, position, msgpack.packb(event)))
            elif retention.compacted(apply.connection, name, after + 1):
                gap = name
    if found:
        revision, number, entry.source, entry.event = min(found)
        if not number and (refusal := _charge(apply, apply.actor, entry.event)):
            return refusal
        entry.revision = None if number else revision
        statement = "DELETE FROM workflow_signals WHERE run = ? AND name = ? AND number = ?"
        apply.execute(statement, (entry.run, sources[entry.source][1], number))
        return COMPLETED
    if gap is None or entry.failures:  # an operator's retry accepts the gap
        return WAITING
    journal.add_failure(apply, entry, _GAP.format(gap))
    return FAILED


def _charge(apply: ApplyContext, payer: str | None, event: bytes) -> Rejection | None:
    """Count the copy of an event against a worker's quota. A signal is paid for by its sender."""
    account = quota_table.find(apply.connection, payer or "", apply.wall_ms)
    if account is None or apply.charge(payer, 0, len(event)):
        return None
    return account.refusal(len(event))


def _may_have_events(apply: ApplyContext, pattern: str, after: int) -> bool:
    if after >= apply.base_revision:
        return False
    is_user_topic = validate_topic(pattern) is None and not is_reserved(pattern)
    return not is_user_topic or topic_tails.last_revision(apply, pattern) > after


def _scan(
    apply: ApplyContext, pattern: str, key: str | None, after: int
) -> Event | Rejection | None:
    """Return the first matching event after a revision, unless that takes too long to find."""
    if not _may_have_events(apply, pattern, after):
        return None
    cost = apply.states[_ScanCost]
    if cost.log_index != apply.log_index:
        cost.log_index, cost.spent = apply.log_index, 0
    needle, matches = b"" if key is None else msgpack.packb(key), compiled(pattern).matches
    for batch in log.batches(apply.connection, after + 1):
        if cost.spent >= LOOK_BACK_COST_MAX:
            return Rejection("too_costly", "the wait looks too far back: search the log first")
        cost.spent += 3 + len(batch.blob) // 1024
        if needle in batch.blob:
            cost.spent += 5 + 2 * batch.count
            for event in batch.events(after + 1, batch.count):
                if key in (None, event.key) and matches(event.topic):
                    return event
    return None


def load_index(apply: ApplyContext) -> None:
    query = "SELECT DISTINCT pattern, key FROM workflow_waits WHERE pattern > ''"
    for pattern, key in apply.execute(query):
        apply.states[WaitIndex].add(pattern, key)


def match_events(apply: ApplyContext, batch: log.Batch) -> None:
    """Wake the runs that wait for the events of the current log entry. Hot path."""
    index = apply.states[WaitIndex]
    if index.withdrawn:
        index.prune(apply.connection)
    if not index.keys:
        return
    terms = apply.shared_terms
    events = [terms] if terms else msgpack.unpackb(batch.blob, use_list=False, strict_map_key=False)
    matches = [
        (revision, *target)
        for target, revision in index.first_matches(events, batch.first_revision).items()
        if apply.execute(_NEXT_WAIT, (*target, revision)).get
    ]
    if matches:
        apply.connection.executemany("INSERT INTO workflow_matches VALUES(?, ?, ?)", matches)
        deliver_matches(apply, WORKFLOW_SLICE_MAX)


def deliver_matches(apply: ApplyContext, budget: int) -> int:
    """Deliver matched events to their waits in log order. Return what is left of the budget."""
    query = "SELECT * FROM workflow_matches ORDER BY revision, pattern, key LIMIT 1"
    while budget > 0 and (match := apply.execute(query).get):
        revision, pattern, key = match
        budget -= 1
        if waiter := apply.execute(_NEXT_WAIT, (pattern, key, revision)).get:
            entry = table.entry_at(apply.connection, *waiter[:2])
            if (event := apply.event_at(revision)) is None:
                journal.add_failure(apply, entry, _GAP.format(pattern))
                journal.resolve(apply, entry, FAILED)
            else:
                entry.revision, packed = revision, msgpack.packb(event)
                budget -= event.size_bytes // BYTES_PER_ITEM
                if not _charge(apply, waiter[3], packed):
                    entry.source, entry.event = waiter[2], packed
                # Over its quota, the worker repeats the wait from this revision, and is refused.
                journal.resolve(apply, entry, COMPLETED if entry.event else READY)
        if not apply.execute(_NEXT_WAIT, (pattern, key, revision)).get:
            apply.execute(
                "DELETE FROM workflow_matches WHERE (revision, pattern, key) = (?, ?, ?)", match
            )
    return budget


def signal(
    apply: ApplyContext,
    queue: Any,
    name: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    run: Any,
) -> int | Rejection:
    """Apply `workflow.signal`."""
    if problem := publish_problem(name, None, payload, content_type, headers, "workflow.signal"):
        return problem
    if not (is_text(queue, NAME_BYTES_MAX) and (is_count(run) or is_text(run, NAME_BYTES_MAX))):
        return malformed("workflow.signal: expected a queue, and a job id or a unique key")
    data = (payload, content_type, headers)
    if (size := len(msgpack.packb((name, data)))) > SIGNAL_BYTES_MAX:
        return malformed(f"a signal has at most {SIGNAL_BYTES_MAX} bytes: put the data under a key")
    found = table.find_job(apply.connection, queue, run)
    if isinstance(found, Rejection):
        return found
    current_queue, job = found
    if current_queue != queue:
        return Rejection("unknown_job", f"run {run} was moved: signal it in its new queue")
    if job.state in (states.COMPLETED, states.CANCELLED):
        return Rejection("run_ended", f"run {run} is {states.NAMES[job.state]}")
    origin = (*expand_meta(apply.meta), apply.wall_ms, apply.log_index)
    event = msgpack.packb(Event(apply.revision, name, None, data, *origin, 0, size))
    if waiter := apply.execute(_NEXT_WAIT, ("", f"{job.id}/{name}", apply.revision + 1)).get:
        entry = table.entry_at(apply.connection, *waiter[:2])
        entry.source, entry.event = waiter[2], event
        journal.resolve(apply, entry, COMPLETED)
        return job.id
    query = "SELECT count(*), coalesce(max(number), 0) FROM workflow_signals WHERE run = ?"
    count, last = apply.execute(query, (job.id,)).get
    if count >= SIGNALS_MAX:
        detail = f"run {run} has {SIGNALS_MAX} buffered signals: retry when it has received some"
        return Rejection("limit_exceeded", detail)
    row = (job.id, last + 1, name, event)
    apply.execute("INSERT INTO workflow_signals VALUES(?, ?, ?, ?)", row)
    return job.id
