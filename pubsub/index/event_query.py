"""Paged event queries by topic, key, actor, correlation, causation and revision, in either order.

A query walks the revisions from one end. Where the index covers them, candidates come from the
postings of the rarest term. Other terms narrow them if that is cheaper than reading the events.
Elsewhere (the newest events, a gap, a query without terms), every event is a candidate. Each
candidate is read from the log and checked, so index lag, hash collisions and stale postings cost
time but never change the result.

The work for a page is proportional to what it finds, and is bounded. A page that reaches the bound
says where to continue, and may hold few events or none.

A *term* is a field with a value, such as the actor "ann". Its *postings* are the index entries for
the events that have it. A *clause* lists alternative terms, such as the topics that match a
pattern.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

import apsw

from pubsub import log
from pubsub.index import event_index
from pubsub.index.event_index import RunSource
from pubsub.index.event_terms import (
    ACTOR,
    CAUSATION,
    CORRELATION,
    KEY,
    TOPIC,
    IndexTerm,
    RecentIndex,
)
from tremula.events.event import Event, Identifier
from tremula.events.topics import Pattern
from tremula.limits.events import QUERY_TOPICS_MAX, READ_BYTES_MAX

_BATCH_MIN, _BATCH_MAX = 16, 1_024  # candidates taken from the index at a time
_NEAR: Final = 8  # candidates at most this far apart are fetched in one read
_CHUNK_MIN, _CHUNK_MAX = 16, 256  # candidates read at a time; fewer if events are large
_CHUNK_BYTES: Final = 256 * 1024

# Events in order, each with the number examined since the previous one. None means that the
# examined events yielded nothing.
Examined = Iterator[tuple[Event | None, int]]


class Filter(NamedTuple):
    """The conditions that an event must meet. None matches anything."""

    pattern: Pattern | None = None
    key: str | None = None
    actor: str | None = None
    correlation_id: Identifier | None = None
    causation_id: Identifier | None = None
    accepts: Callable[[Event], bool] | None = None  # a further test, which uses no index

    def matches(self, event: Event) -> bool:
        return (
            (self.key is None or event.key == self.key)
            and (self.actor is None or event.actor == self.actor)
            and (self.correlation_id is None or event.correlation_id == self.correlation_id)
            and (self.causation_id is None or event.causation_id == self.causation_id)
            and (self.pattern is None or self.pattern.matches(event.topic))
            and (self.accepts is None or self.accepts(event))
        )

    def terms(self) -> list[IndexTerm]:
        """Return the exact terms. A pattern is expanded to topics later, for each index part."""
        values = (
            (KEY, self.key),
            (ACTOR, self.actor),
            (CORRELATION, self.correlation_id),
            (CAUSATION, self.causation_id),
        )
        return [IndexTerm(kind, value) for kind, value in values if value is not None]


class MatchPage(NamedTuple):
    """A page of matching events, in the requested order."""

    events: list[Event]
    next_revision: int | None  # where to continue (inclusive), or None at the end
    newest_revision: int  # of the log that was read


class IndexPart(Protocol):
    """A part of the index: the terms of a range of revisions."""

    first_revision: int
    last_revision: int

    def topics(self) -> list[str] | None:
        """Return all topics, or None if there are too many."""

    def revisions(
        self, term: IndexTerm, low: int, high: int, limit: int, *, descending: bool
    ) -> list[int]:
        """Return the revisions from `low` to `high` that may have the term, in order.

        The result has at least `limit` items if that many exist.
        """

    def among(self, term: IndexTerm, candidates: Sequence[int]) -> list[int]:
        """Return the candidates that may have the term. They must be in ascending order."""

    def estimate(self, term: IndexTerm, low: int, high: int) -> int:
        """Estimate cheaply how many revisions from `low` to `high` have the term."""


class RecentSource:
    """The newest events' terms, in memory."""

    def __init__(self, recent: RecentIndex) -> None:
        self.first_revision = recent.first_revision
        self.last_revision = recent.last_revision  # more events may be added during the query
        self._recent = recent

    def topics(self) -> list[str] | None:
        return sorted(self._recent.topics)  # a single call, because the writer may add topics

    def revisions(
        self, term: IndexTerm, low: int, high: int, limit: int, *, descending: bool
    ) -> list[int]:
        found = self._recent.revisions(term, low, high)
        return found[::-1] if descending else found

    def among(self, term: IndexTerm, candidates: Sequence[int]) -> list[int]:
        known = frozenset(self._recent.revisions(term, candidates[0], candidates[-1]))
        return [each for each in candidates if each in known]

    def estimate(self, term: IndexTerm, low: int, high: int) -> int:
        return len(self._recent.revisions(term, low, high))


def sources(connection: apsw.Connection | None, recent: RecentIndex | None) -> list[IndexPart]:
    """Return the parts of the index, oldest first. Queries scan what no part covers."""
    found: list[IndexPart] = []
    reached = 0
    if connection is not None:
        for run in event_index.runs(connection):
            found.append(RunSource(connection, run))
            reached = run.last_revision
    # `recent` may have been flushed to a run between the start of the query and reading the runs.
    if recent is not None and recent.first_revision > reached:
        found.append(RecentSource(recent))
    return found


def query(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    wanted: Filter,
    low: int,
    high: int,
    *,
    limit: int,
    bytes_max: int,
    examined_max: int,
    descending: bool = False,
) -> MatchPage:
    """Return one page of matching events from revision `low` to `high`, inclusive.

    The page has at most `limit` events, and at most `bytes_max` of stored size unless the first
    event alone is larger.
    """
    newest = log.last_revision(state)
    low, high = max(low, log.first_revision(state)), min(high, newest)
    events: list[Event] = []
    step = -1 if descending else 1
    bytes_left, examined = bytes_max, 0
    for found, edge, cost in _search(state, parts, wanted, low, high, limit, descending):
        for event, scanned in found:
            examined += scanned
            if event is None:
                continue
            if wanted.matches(event):
                if events and event.size_bytes > bytes_left:
                    return MatchPage(events, event.revision, newest)
                events.append(event)
                bytes_left -= event.size_bytes
                if len(events) >= limit or bytes_left <= 0:
                    return _page(events, event.revision + step, low, high, newest)
            if examined >= examined_max:
                return _page(events, event.revision + step, low, high, newest)
        examined += cost
        if examined >= examined_max:
            return _page(events, edge + step, low, high, newest)
    return MatchPage(events, None, newest)


def _page(events: list[Event], next_revision: int, low: int, high: int, newest: int) -> MatchPage:
    return MatchPage(events, next_revision if low <= next_revision <= high else None, newest)


def _search(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    wanted: Filter,
    low: int,
    high: int,
    limit: int,
    descending: bool,
) -> Iterator[tuple[Examined, int, int]]:
    """Yield (candidate events, revision up to which they are complete, lookup cost in events)."""
    exact = wanted.terms()
    for first, last, source in ranges(parts, low, high, descending=descending):
        edge = first if descending else last
        clauses = None if source is None else _clauses(source, exact, wanted.pattern)
        if clauses and all(clauses) and log.is_sparse(state, first, last):
            clauses = None  # most postings refer to removed events, so scan instead
        if source is None or clauses is None:
            yield _scan(state, first, last, descending), edge, 0
        elif all(clauses):
            named = _candidates(state, source, clauses, first, last, limit, descending)
            for candidates, reached, looked_up in named:
                # An index entry costs a fraction of an event.
                cost = max(looked_up, _BATCH_MIN) // 8
                yield _read(state, candidates, descending), reached, cost
        else:
            yield iter(()), edge, 1  # no topic in this part matches the pattern


def ranges(
    parts: Sequence[IndexPart], low: int, high: int, *, descending: bool
) -> list[tuple[int, int, IndexPart | None]]:
    """Split the revisions from `low` to `high` at the boundaries of the index parts."""
    cut: list[tuple[int, int, IndexPart | None]] = []
    at = low
    for source in parts:
        first, last = max(source.first_revision, at), min(source.last_revision, high)
        if first > last:
            continue
        if first > at:
            cut.append((at, first - 1, None))
        cut.append((first, last, source))
        at = last + 1
    if at <= high:
        cut.append((at, high, None))
    return cut[::-1] if descending else cut


def _clauses(
    source: IndexPart, exact: Sequence[IndexTerm], pattern: Pattern | None
) -> list[list[IndexTerm]] | None:
    """Return term lists such that a match has one term of each, or None if the index cannot
    help."""
    clauses = [[term] for term in exact]
    if pattern is not None:
        segments = pattern.text.split(".")
        if "*" not in segments and ">" not in segments:
            clauses.append([IndexTerm(TOPIC, pattern.text)])
        else:
            known = source.topics() if pattern.text != ">" else None
            if known is not None:
                matching = [IndexTerm(TOPIC, topic) for topic in known if pattern.matches(topic)]
                if len(matching) <= QUERY_TOPICS_MAX and len(matching) < len(known):
                    clauses.append(matching)
    return clauses or None


def _candidates(
    state: apsw.Connection,
    source: IndexPart,
    clauses: list[list[IndexTerm]],
    first: int,
    last: int,
    limit: int,
    descending: bool,
) -> Iterator[tuple[Sequence[int], int, int]]:
    """Yield batches of candidates from the rarest clause, narrowed by the others where cheap.

    Each batch comes with the revision up to which it is complete and the number of postings read.
    """
    if len(clauses) > 1:
        clauses = sorted(clauses, key=lambda terms: _estimate(source, terms, first, last))
    rarest, *others = clauses
    batch = min(max(limit, _BATCH_MIN), _BATCH_MAX)
    while first <= last:
        if descending:
            last = log.last_up_to(state, last)
        else:
            next_batch = log.batch_range_at(state, first)
            first = last + 1 if next_batch is None else max(first, next_batch[0])
        if first > last:
            return
        low, high = first, last
        found: dict[int, None] = {}
        for term in rarest:
            some = source.revisions(term, low, high, batch, descending=descending)
            found.update(dict.fromkeys(some))
            if len(some) >= batch:  # the index may have more, so end this batch here
                low, high = (some[-1], high) if descending else (low, some[-1])
        candidates = _retained(state, sorted(each for each in found if low <= each <= high))
        for terms in others:
            if candidates:
                candidates = _narrow(source, terms, candidates)
        if descending:
            candidates.reverse()
            last = low - 1
            yield candidates, low, len(found)
        else:
            first = high + 1
            yield candidates, high, len(found)
        batch = min(2 * batch, _BATCH_MAX)


def _retained(state: apsw.Connection, ascending: list[int]) -> list[int]:
    """Keep only the revisions whose batch still exists.

    The index drops a run only when its last event is removed. Until then, the run may list
    thousands of removed events.
    """
    left: list[int] = []
    at = 0
    while at < len(ascending):
        batch_range = log.batch_range_at(state, ascending[at])
        if batch_range is None:
            break
        begin = bisect_left(ascending, batch_range[0], at)
        at = bisect_left(ascending, batch_range[1], begin)
        left += ascending[begin:at]
    return left


def _narrow(source: IndexPart, terms: list[IndexTerm], candidates: list[int]) -> list[int]:
    """Keep the candidates that have one of the terms, or all if reading them is as cheap."""
    looked_up = _estimate(source, terms, candidates[0], candidates[-1])
    if looked_up > event_index.BLOCK_POSTINGS * max(len(candidates), _BATCH_MIN):
        return candidates
    if len(terms) == 1:
        return source.among(terms[0], candidates)
    named = {each: None for term in terms for each in source.among(term, candidates)}
    return [each for each in candidates if each in named]


def _estimate(source: IndexPart, terms: list[IndexTerm], low: int, high: int) -> int:
    return sum(source.estimate(term, low, high) for term in terms)


def _scan(state: apsw.Connection, low: int, high: int, descending: bool) -> Examined:
    """Yield every event in the range."""
    size = _CHUNK_MIN
    while low <= high:
        if descending:
            begin = max(low, high - size + 1)
            events = _between(state, begin, high)
            if not events:  # retention left a gap here
                high = log.last_up_to(state, begin - 1)
                size *= 2
                continue
            events.reverse()
            high = begin - 1
        else:
            events = log.read(state, low, size, READ_BYTES_MAX, high)
            if not events:
                return
            low = events[-1].revision + 1
            events = [event for event in events if event.revision <= high]
        for event in events:
            yield event, 1
        size = _next_size(size, events)


def _read(state: apsw.Connection, candidates: Sequence[int], descending: bool) -> Examined:
    """Yield the candidates' events that still exist, in the given order."""
    at, size = 0, _CHUNK_MIN
    while at < len(candidates):
        chunk = candidates[at : at + size]
        at += len(chunk)
        events, scanned = _read_chunk(state, chunk[::-1] if descending else chunk)
        if descending:
            events.reverse()
        for event in events:
            yield event, scanned
            scanned = 0
        if scanned:
            yield None, scanned
        size = _next_size(size, events)


def _next_size(size: int, events: Sequence[Event]) -> int:
    """Return the next chunk size, shrinking it so that large events do not pile up in memory."""
    is_small = sum(event.size_bytes for event in events) < _CHUNK_BYTES
    return min(2 * size, _CHUNK_MAX) if is_small else max(size // 2, 1)


def _between(state: apsw.Connection, low: int, high: int) -> list[Event]:
    """Return the events from `low` to `high`."""
    events: list[Event] = []
    while low <= high:
        found = log.read(state, low, high - low + 1, READ_BYTES_MAX, high)
        if not found:
            break
        events += [event for event in found if event.revision <= high]
        low = found[-1].revision + 1
    return events


def _read_chunk(state: apsw.Connection, ascending: Sequence[int]) -> tuple[list[Event], int]:
    """Read nearby revisions together. Return their events, and how many were examined."""
    events: list[Event] = []
    scanned = begin = 0
    count = len(ascending)
    while begin < count:
        end = begin + 1
        while end < count and ascending[end] - ascending[end - 1] <= _NEAR:
            end += 1
        from_revision, last = ascending[begin], ascending[end - 1]
        named = set(ascending[begin:end])
        near = _between(state, from_revision, last)
        scanned += max(len(near), 1)
        events += [event for event in near if event.revision in named]
        begin = end
    return events, scanned


def trace(
    state: apsw.Connection,
    parts: Sequence[IndexPart],
    correlation_id: Identifier,
    *,
    limit: int,
    bytes_max: int,
    examined_max: int,
) -> tuple[list[Event], bool]:
    """Return the events of one correlation, oldest first, and whether there may be more.

    An integer correlation id is the revision of the root event, which is returned first.
    """
    wanted = Filter(correlation_id=correlation_id)
    root: list[Event] = []
    low = 1
    if isinstance(correlation_id, int):
        low = correlation_id + 1  # an event's consequences come after it
        found = log.event_at(state, correlation_id)
        root = [] if found is None else [found]
    page = query(
        state, parts, wanted, low, 1 << 62,
        limit=max(limit - len(root), 1), bytes_max=bytes_max, examined_max=examined_max,
    )  # fmt: skip
    return root + page.events, page.next_revision is not None
