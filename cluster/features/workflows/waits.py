"""Record a sleep, or a wait for events and signals.

A workflow run records each wait as an entry in its journal. The wait has *sources*, each `["event"
or "signal", name, key, after, searched_to]`, and a sleep has none. `wait` first looks for a match
that has already arrived (look_back.py), and otherwise registers the sources. Both happen in one
apply, so nothing is missed in between.

A *gap* means that retention has removed events which the wait should have seen. The wait then gets
a warning, and pauses its run instead of timing out (pauses.py). One without a timeout fails if the
gap is after the run's last step.
"""

from typing import Any, Final

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import details, journal, look_back, matching, pauses
from cluster.features.workflows.details import CallDetails
from cluster.features.workflows.table import ANY_KEY, SIGNAL_PATTERN, EntryRow, RunRow
from cluster.features.workflows.wait_index import WaitIndex
from tremula.events.topics import validate_pattern, validate_topic
from tremula.limits.events import DELAY_MS_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.limits.workflows import WAIT_SOURCES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import CANCELLED, COMPLETED, FAILED, READY, WAITING

_GAP_WARNING: Final = pauses.GAP_WARNING + '"{}" from before the previous step'
_RECENT_GAP_WARNING: Final = pauses.GAP_WARNING + '"{}" that this wait may have needed'


def validate_sources(sources: Any, count_max: int) -> Rejection | None:
    if not isinstance(sources, list) or len(sources) > count_max:
        return malformed(f"expected a list of at most {count_max} events, keys and signals")
    for source in sources:
        if not (isinstance(source, list) and len(source) == 5 and source[0] in ("event", "signal")):
            return malformed('a source is ["event" or "signal", name, key, after, searched_to]')
        kind, name, key, *revisions = source
        problem = validate_pattern(name) if kind == "event" else validate_topic(name)
        if problem:
            return malformed(f"{kind}: {problem}")
        if key is not None and not (key and is_text(key, KEY_BYTES_MAX)):
            return malformed(f"a key must be a string of 1 to {KEY_BYTES_MAX} bytes")
        if not all(each is None or is_count(each) for each in revisions):
            return malformed("a source's revisions must be non-negative integers")
    return None


@journal.under_lease
def wait(
    apply: ApplyContext,
    run: RunRow,
    name: Any,
    sources: Any,
    timeout_ms: Any = None,
    call: Any = None,
    until_ms: Any = None,
) -> list[Any] | Rejection:
    """Apply `workflow.wait`."""
    if problem := validate_sources(sources, WAIT_SOURCES_MAX):
        return problem
    if until_ms is not None:
        if not is_count(until_ms):
            return malformed("until_ms: expected milliseconds since 1970")
        timeout_ms = max(0, until_ms - apply.wall_ms)
    needs_duration = timeout_ms is not None or not sources
    if needs_duration and not (is_count(timeout_ms) and timeout_ms <= DELAY_MS_MAX):
        return malformed(f"expected a duration of at most {DELAY_MS_MAX} ms")
    call = details.parse(apply, call)
    if isinstance(call, Rejection):
        return call
    entry = journal.open_entry(apply, run, name, "wait" if sources else "sleep")
    if isinstance(entry, Rejection):
        return entry
    if entry.state != READY:
        return journal.keep(apply, run, entry, call)
    entry.sources = msgpack.packb(sources)
    if journal.is_cancelled(run, call) and not details.is_timer(apply, name):
        return _save(apply, run, entry, CANCELLED, call)

    arrival = look_back.find_oldest(apply, run.id, sources)
    if isinstance(arrival, Rejection):
        return arrival
    if arrival is not None:
        refusal = _take(apply, entry, sources, arrival)
        return refusal or _save(apply, run, entry, COMPLETED, call)

    # After an operator's retry the entry has a failure, and the gap is accepted.
    gap = None if entry.failures else look_back.find_gap(apply, sources)
    is_recent = gap and look_back.find_gap(apply, sources, _last_step_revision(apply, run))
    if is_recent and (timeout_ms is None or apply.version < pauses.SINCE):
        journal.add_failure(apply, entry, matching.GAP_ERROR.format(gap))
        return _save(apply, run, entry, FAILED, call)

    _register(apply, entry, sources, timeout_ms)
    response = _save(apply, run, entry, WAITING, call)
    if gap is not None:
        warning = _RECENT_GAP_WARNING if is_recent else _GAP_WARNING
        details.set_detail(apply, run, name, "warning", warning.format(gap))
    return response


def _save(
    apply: ApplyContext, run: RunRow, entry: EntryRow, state: str, call: CallDetails
) -> list[Any]:
    size = len(entry.sources or b"") + len(entry.event or b"")
    return journal.save(apply, run, entry, state, call, size)


def _take(
    apply: ApplyContext, entry: EntryRow, sources: list[Any], arrival: look_back.Arrival
) -> Rejection | None:
    """Give a wait an event or a signal that has already arrived."""
    entry.source = arrival.source
    entry.event = arrival.event
    if not arrival.is_signal:
        entry.revision = arrival.revision
        return matching.charge(apply, apply.actor, arrival.event)
    entry.revision = None
    apply.execute(
        "DELETE FROM workflow_signals WHERE run = ? AND name = ? AND number = ?",
        (entry.run, sources[arrival.source][1], arrival.signal_number),
    )
    return None


def _last_step_revision(apply: ApplyContext, run: RunRow) -> int:
    """Return the revision at which a run last acted. A reply to that cannot be much older."""
    revision = apply.execute(
        "SELECT revision FROM workflow_entries WHERE run = ? AND number >= ?"
        " AND kind IN ('step', 'children', 'call') ORDER BY number DESC LIMIT 1",
        (run.id, run.first_number),
    ).get
    return int(revision or 0)  # entry version 11 does not record it


def _register(
    apply: ApplyContext, entry: EntryRow, sources: list[Any], timeout_ms: int | None
) -> None:
    entry.due_ms = None if timeout_ms is None else apply.steady_ms + timeout_ms
    for position, (kind, name, key, *_) in enumerate(sources):
        if kind == "event":
            target = (name, key or ANY_KEY)
            apply.states[WaitIndex].add(*target)
        else:
            target = (SIGNAL_PATTERN, f"{entry.run}/{name}")
        apply.execute(
            "INSERT INTO workflow_waits VALUES(?, ?, ?, ?, ?, ?, ?)",
            (entry.run, entry.number, position, *target, apply.base_revision, apply.actor),
        )
