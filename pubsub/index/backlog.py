"""Count a group's backlog: the events that match its pattern or are addressed to it.

The count is computed on demand from the event index, so nothing is counted on the write path.
Ranges that the index does not cover are scanned up to a limit, and all events beyond it count as
pending.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import apsw

from pubsub import history, log
from pubsub.event_summaries import summarize
from pubsub.index.event_query import Source, ranges
from pubsub.index.event_terms import TOPIC, Term
from pubsub.lookup import EventLookup
from tremula.events import ancestry
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.event import Event
from tremula.events.topics import Pattern
from tremula.limits.events import BACKLOG_COUNTED_MAX, BACKLOG_SCANNED_BYTES_MAX


class Backlog(NamedTuple):
    """The events that a group has yet to process."""

    events: int
    oldest: int | None  # the revision of the oldest one


EMPTY_BACKLOG: Final = Backlog(0, None)


def backlog(
    state: apsw.Connection, parts: Sequence[Source], group: str, pattern: str, floor: int
) -> Backlog:
    """Count the group's events after `floor`.

    The count is exact up to `BACKLOG_COUNTED_MAX` per topic and index part, and estimated above
    that.
    """
    newest = log.last_revision(state)
    if floor >= newest:
        return EMPTY_BACKLOG
    matches = Pattern(pattern).matches
    count, oldest = 0, None
    low = max(floor + 1, log.first_revision(state))
    for first, last, source in ranges(parts, low, newest, descending=False):
        topics = None if source is None else source.topics()
        if source is None or topics is None:
            found = _count_scanned(state, group, matches, first, last)
        else:
            found = _count_indexed(state, source, topics, group, matches, first, last)
        count += found.events
        oldest = oldest or found.oldest
    return Backlog(count, oldest)


def _count_indexed(
    state: apsw.Connection,
    source: Source,
    topics: Sequence[str],
    group: str,
    matches: Callable[[str], bool],
    first: int,
    last: int,
) -> Backlog:
    count, oldest, event_at = 0, last + 1, EventLookup().event_at
    for topic in topics:
        if topic not in ADDRESSED and not matches(topic):
            continue
        term = Term(TOPIC, topic)
        found = source.revisions(term, first, last, BACKLOG_COUNTED_MAX, descending=False)
        if topic in ADDRESSED:
            found = [each for each in found if _is_for(event_at(state, each), group)]
        elif len(found) >= BACKLOG_COUNTED_MAX:
            count += max(source.estimate(term, first, last) - len(found), 0)
        if found:
            count += len(found)
            oldest = min(oldest, found[0])
    return Backlog(count, oldest) if count else EMPTY_BACKLOG


def _count_scanned(
    state: apsw.Connection, group: str, matches: Callable[[str], bool], first: int, last: int
) -> Backlog:
    count, oldest, examined, size = 0, None, 0, 0
    for batch in log.batches(state, first):
        if batch.first_revision > last:
            break
        if examined >= BACKLOG_COUNTED_MAX or size >= BACKLOG_SCANNED_BYTES_MAX:
            rest = ancestry.count_revisions(history.load(state), batch.first_revision, last)
            return Backlog(count + rest, oldest or batch.first_revision)
        size += len(batch.blob)
        for revision, found in enumerate(summarize(batch.blob), batch.first_revision):
            examined += 1
            if found is None or not first <= revision <= last:
                continue
            topic, _, addressee, _ = found
            if addressee == group if topic in ADDRESSED else matches(topic):
                count += 1
                oldest = oldest or revision
    return Backlog(count, oldest)


def _is_for(event: Event | None, group: str) -> bool:
    return event is not None and recipient(event) == group
