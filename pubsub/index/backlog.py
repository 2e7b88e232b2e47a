"""Count a group's backlog: the events that match its pattern or are addressed to it.

The count is computed on demand from the event index, so nothing is counted on the write path.
Ranges that the index does not cover are scanned up to a limit, and all events beyond it count as
pending.

In the arguments, `floor` is the revision up to which the group has completed everything, `state` is
the database with the log, and `parts` are the pieces of the index, each for a range of revisions.
An *addressed* event, such as a redrive, is for one named group, whatever its pattern.

`_find` splits the revisions after the floor into ranges, and searches each in the index or the log.
It returns the first matching revisions, and an estimate of how many follow. `backlog` adds those
up. `waiting_among` also leaves out the events that its caller no longer counts as waiting.
"""

from collections.abc import Callable, Sequence
from functools import cache
from itertools import compress
from typing import Final, NamedTuple

import apsw
import msgpack

from pubsub import history, log
from pubsub.event_summaries import SummaryCache
from pubsub.group_state.group_tables import Group
from pubsub.index.event_query import IndexPart, ranges
from pubsub.index.event_terms import TOPIC, IndexTerm
from pubsub.lookup import EventLookup
from tremula.events import ancestry
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import (
    RESERVED_PREFIX,
    compiled,
    patterns_overlap,
    split_patterns,
)
from tremula.limits.events import BACKLOG_COUNTED_MAX, BACKLOG_SCANNED_BYTES_MAX


class Backlog(NamedTuple):
    """The events that a group has yet to process."""

    events: int
    oldest: int | None  # the revision of the oldest one


EMPTY_BACKLOG: Final = Backlog(0, None)


class _Matches(NamedTuple):
    """The first events of a range that are for a group, and an estimate of the others."""

    revisions: list[int]  # in order
    more: int
    oldest: int | None


def backlog(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    group: str,
    pattern: str,
    floor: int,
    summaries: SummaryCache | None = None,
) -> Backlog:
    """Count the group's events after `floor`, whether or not it has completed them.

    The count is exact up to `BACKLOG_COUNTED_MAX` per topic and index part, and estimated above
    that. Counts that share `summaries` decode the events outside the index only once.
    """
    found = _find(state, parts, summaries or SummaryCache(), group, pattern, floor, up_to=None)
    return Backlog(len(found.revisions) + found.more, found.oldest)


def waiting_among(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    group: Group,
    floor: int,
    last: int | None,
    *,
    summaries: SummaryCache,
    is_waiting: Callable[[int], bool],
    may_examine: Callable[[], bool],
) -> Backlog:
    """Count the group's revisions after `floor`, and up to `last`, for which `is_waiting` holds.

    Once `may_examine` is false, the rest is estimated from the later half of those examined,
    because the earliest are the ones that hold the floor. An estimate is never 0.
    """
    found = _find(state, parts, summaries, group.name, group.pattern, floor, last)
    waiting: list[bool] = []
    for revision in found.revisions[:BACKLOG_COUNTED_MAX]:
        if not may_examine():
            break
        waiting.append(is_waiting(revision))
    count, oldest = sum(waiting), next(compress(found.revisions, waiting), None)
    if not (rest := len(found.revisions) - len(waiting) + found.more):
        return Backlog(count, oldest)
    sample = waiting[len(waiting) // 2 :] or [True]
    return Backlog(max(1, count + rest * sum(sample) // len(sample)), oldest or found.oldest)


def _find(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    summaries: SummaryCache,
    group: str,
    pattern: str,
    floor: int,
    up_to: int | None,
) -> _Matches:
    high = log.last_revision(state) if up_to is None else up_to
    if floor >= high:
        return _Matches([], 0, None)
    revisions: list[int] = []
    more, oldest = 0, None
    low = max(floor + 1, log.first_revision(state))
    for first, last, source in ranges(parts, low, high, descending=False):
        topics = None if source is None else source.topics()
        if source is None or topics is None:
            found = _find_scanned(state, summaries, group, pattern, first, last)
        else:
            found = _find_indexed(state, source, topics, group, pattern, first, last)
        kept = found.revisions[: BACKLOG_COUNTED_MAX - len(revisions)]
        revisions += kept
        more += found.more + len(found.revisions) - len(kept)
        oldest = oldest or found.oldest
    return _Matches(revisions, more, oldest)


def _find_indexed(
    state: apsw.Connection,
    source: IndexPart,
    topics: Sequence[str],
    group: str,
    pattern: str,
    first: int,
    last: int,
) -> _Matches:
    """Look up each matching topic in one index part, and extrapolate beyond the limit."""
    revisions: list[int] = []
    more, event_at = 0, EventLookup().event_at
    matches = compiled(pattern).matches
    for topic in topics:
        if topic not in ADDRESSED and not matches(topic):
            continue
        if topic == KEY_CHANGED and pattern != KEY_CHANGED:  # many, and only for hooks on keys
            continue
        term = IndexTerm(TOPIC, topic)
        found = source.revisions(term, first, last, BACKLOG_COUNTED_MAX, descending=False)
        examined = len(found)
        if topic in ADDRESSED:
            found = [each for each in found if _is_for(event_at(state, each), group)]
        if examined >= BACKLOG_COUNTED_MAX:
            rest = max(source.estimate(term, first, last) - examined, 0)
            more += rest * len(found) // examined
        revisions += found
    revisions.sort()
    return _Matches(revisions, more, next(iter(revisions), None))


def _find_scanned(
    state: apsw.Connection,
    summaries: SummaryCache,
    group: str,
    pattern: str,
    first: int,
    last: int,
) -> _Matches:
    """Read a range from the log. Beyond the limit, count every revision as a match."""
    revisions: list[int] = []
    examined, size = 0, 0
    matches = cache(compiled(pattern).matches)
    patterns = [each for each in split_patterns(pattern) if each not in ADDRESSED]
    # Decode only the batches whose bytes contain the group's name or the start of a pattern.
    needles = [msgpack.packb(group), *map(_stored_prefix, patterns)]
    for batch in log.batches(state, first):
        if batch.first_revision > last:
            break
        if examined >= BACKLOG_COUNTED_MAX or size >= BACKLOG_SCANNED_BYTES_MAX:
            rest = ancestry.count_revisions(history.load(state), batch.first_revision, last)
            return _Matches(revisions, rest, next(iter(revisions), batch.first_revision))
        size += len(batch.blob)
        if not any(each in batch.blob for each in needles):
            continue  # the index falls behind under load, and unrelated events must not count
        events = summaries.of_batch(state, batch.first_revision, len(batch.blob), batch.blob)
        examined += len(events)
        for revision, found in enumerate(events, batch.first_revision):
            if found is None or not first <= revision <= last:
                continue
            topic, _, addressee, _ = found
            is_for_group = (addressee == group) if topic in ADDRESSED else matches(topic)
            if is_for_group:
                revisions.append(revision)
    return _Matches(revisions, 0, next(iter(revisions), None))


def _stored_prefix(pattern: str) -> bytes:
    """Return bytes that a batch contains if one of its events matches the pattern."""
    if patterns_overlap(pattern, RESERVED_PREFIX + ">"):  # those topics are stored as numbers
        return b""
    literal = pattern.partition("*")[0].partition(">")[0]
    return bytes(msgpack.packb(literal)) if literal == pattern else literal.encode()


def _is_for(event: Event | None, group: str) -> bool:
    return event is not None and recipient(event) == group
