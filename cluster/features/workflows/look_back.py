"""Find the events and signals that have arrived before a wait.

A workflow may send a request in one step and wait for the reply in the next, and the reply may come
first. So a new wait *looks back*: at the log for events, and at the run's buffer for signals.

A wait has *sources*, each `[kind, name, key, after, searched_to]`. `kind` is "event" or "signal".
Events after the revision `after` count, and nil means no look-back. Apply scans only a short
stretch of the log: the worker searches up to `searched_to` through the event index.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import table
from pubsub import log, retention
from pubsub.publishing import topic_tails
from tremula.events.event import Event
from tremula.events.topics import compiled, is_reserved, validate_topic
from tremula.limits.workflows import LOOK_BACK_COST_MAX
from tremula.values.rejection import Rejection


class Arrival(NamedTuple):
    """An event or a buffered signal. These sort in the order of their arrival."""

    revision: int
    is_signal: bool
    signal_number: int
    source: int  # its position in the wait
    event: bytes


@dataclass(slots=True)
class _ScanCost:
    """The cost of scanning past events for the waits of one log entry."""

    log_index: int = 0
    spent: int = 0


def find_oldest(apply: ApplyContext, run_id: int, sources: list[Any]) -> Arrival | Rejection | None:
    """Return the oldest event or signal that matches one of a wait's sources."""
    found = []
    for position, (kind, name, key, after, searched_to) in enumerate(sources):
        if kind == "signal":
            query = "SELECT number, event FROM workflow_signals WHERE run = ? AND name = ?"
            row = apply.execute(f"{query} ORDER BY number LIMIT 1", (run_id, name)).get
            if row is not None:
                number, packed = row
                revision = table.unpack_list(packed)[0]
                found.append(Arrival(revision, True, number, position, packed))
        elif after is not None:
            event = _scan(apply, name, key, max(after, searched_to or 0))
            if isinstance(event, Rejection):
                return event
            if event is not None:
                found.append(Arrival(event.revision, False, 0, position, msgpack.packb(event)))
    return min(found, default=None)


def find_gap(apply: ApplyContext, sources: list[Any], since: int = 0) -> str | None:
    """Return a pattern of which retention has removed events that a wait would have seen.

    Only events after the revision `since` count.
    """
    for kind, pattern, _, after, _ in reversed(sources):
        if kind == "signal" or after is None:
            continue
        after = max(after, since)
        if not _may_have_events(apply, pattern, after):
            continue
        if retention.compacted(apply.connection, pattern, after + 1):
            return str(pattern)
    return None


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
        cost.log_index = apply.log_index
        cost.spent = 0
    needle = b"" if key is None else msgpack.packb(key)
    matches = compiled(pattern).matches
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
