"""The searchable terms of an event, and the in-memory index of the newest events.

A *term* is a field with a value, such as the actor "ann". A *posting* records that an event has a
term. It is the integer `hash << 32 | low 32 bits of the revision`, so sorted postings are grouped
by term. Variables called `number` hold such a hash.

`RecentIndex` collects postings until there are enough for a *run*, a sorted list that `event_index`
writes to disk. For a term that all of its events share, a run stores only the range of revisions,
called a *stretch*.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from pubsub.apply import Terms
from pubsub.log import Columns
from tremula.events.event import Identifier, Meta, expand_meta, topic_name

# Writing a thousand events as a run takes one to two milliseconds, so the node's event loop can do
# it between two Raft steps.
RUN_EVENTS: Final = 1_024
UNIFORM_RUN_EVENTS: Final = 16 * RUN_EVENTS  # a run whose events share all terms has no postings

_KINDS: Final = 5
TOPIC, KEY, ACTOR, CORRELATION, CAUSATION = range(_KINDS)
REVISION_MASK: Final = 0xFFFF_FFFF  # a posting's revision bits; the high bits come from its run

# One seed per kind, so that the same string as a key and as an actor gives two terms.
_SEEDS: Final = tuple(crc32(b"tremula %d" % kind) for kind in range(_KINDS))
_HASH_MASK: Final = 0x3FFF_FFFF  # 30 bits: postings fit an SQLite integer, and hashes sort fast


class IndexTerm(NamedTuple):
    """A field value by which an event can be found."""

    kind: int
    value: Identifier

    @property
    def hash(self) -> int:
        return _hash(self.kind, self.value)


class RecentIndex:
    """The terms of the newest events, in memory. It has one writer, and readers in other threads.

    A term that all events share has no postings: `shared_terms` holds its hash, by kind. The lists
    are in revision order, and `last_revision` is updated last.
    """

    __slots__ = (
        "_postings",
        "_revisions",
        "first_revision",
        "last_revision",
        "newest",
        "shared_terms",
        "topics",
    )  # fmt: skip

    def __init__(self, first_revision: int) -> None:
        self.first_revision = first_revision
        self.last_revision = first_revision - 1
        self.newest: tuple[int, int] | None = None  # log index and time of the newest event
        self.topics: set[str] = set()
        self.shared_terms: list[int | None] = [None] * _KINDS
        self._revisions: list[int] = []
        self._postings: list[list[int]] = [[] for _ in range(_KINDS)]

    def add(self, events: Columns) -> None:
        """Add the next events, up to the point where a run must end. Hot path."""
        revisions, topics, keys, metas, log_index, wall_ms = events
        count = bisect_right(revisions, self.first_revision | REVISION_MASK)
        if count < len(revisions):
            revisions, topics, keys = revisions[:count], topics[:count], keys[:count]
            metas = metas[:count]
        names = [topic_name(topic) for topic in set(topics)]
        self.topics.update(names)
        if len(names) > 1:
            names = [topic_name(topic) for topic in topics]
        for kind, values in enumerate((names, keys, *_fields(metas))):
            first = values[0]
            if values.count(first) < len(values):
                self._expand_shared_term(kind)
                self._postings[kind] += self._postings_of(kind, values, revisions)
            else:  # the common case: adjacent events share the value
                self._add_shared(kind, None if first is None else _hash(kind, first), revisions)
        self._revisions += revisions
        self.newest = log_index, wall_ms
        self.last_revision = revisions[-1]

    @property
    def end(self) -> int:
        """The last revision that fits in this run, for `add_uniform`."""
        size = RUN_EVENTS if self._revisions else UNIFORM_RUN_EVENTS
        return min(self.first_revision + size - 1, self.first_revision | REVISION_MASK)

    def add_uniform(self, last_revision: int, terms: Terms, at: Columns) -> None:
        """Add all events up to `last_revision`, which share `terms`. `at` describes the last."""
        topic, key, meta = terms
        name = topic_name(topic)
        self.topics.add(name)
        revisions = range(self.last_revision + 1, last_revision + 1)
        for kind, value in enumerate((name, key, *expand_meta(meta)[:3])):
            self._add_shared(kind, None if value is None else _hash(kind, value), revisions)
        self._revisions += revisions
        self.newest = at.log_index, at.wall_ms
        self.last_revision = last_revision

    def _add_shared(self, kind: int, number: int | None, revisions: Sequence[int]) -> None:
        """Add events that all have the same term of one kind, or all have none."""
        if not self._revisions:
            self.shared_terms[kind] = number
        elif number != self.shared_terms[kind]:
            self._expand_shared_term(kind)
            if number is not None:
                offset = self._offset(number)
                self._postings[kind] += [offset + revision for revision in revisions]

    def _expand_shared_term(self, kind: int) -> None:
        """Convert the shared term of this kind, if any, to explicit postings."""
        number = self.shared_terms[kind]
        if number is not None:
            offset = self._offset(number)
            self._postings[kind] = [offset + revision for revision in self._revisions]
            self.shared_terms[kind] = None  # set last, because readers check it first

    def _offset(self, number: int) -> int:
        """Return the number to add to a revision to get its posting."""
        return (number << 32) - (self.first_revision & ~REVISION_MASK)

    def _postings_of(self, kind: int, values: Sequence[Any], revisions: Sequence[int]) -> list[int]:
        """Return the postings of the events that have a value. Hot path."""
        base = self.first_revision & ~REVISION_MASK
        return [
            (_hash(kind, value) << 32) + revision - base
            for value, revision in zip(values, revisions, strict=True)
            if value is not None
        ]

    def can_add(self, revision: int) -> bool:
        """Return whether the next event fits.

        A run has a limited size and never crosses a multiple of 2**32.
        """
        fits = revision - self.first_revision < RUN_EVENTS
        return self.newest is None or (fits and revision <= self.first_revision | REVISION_MASK)

    def revisions(self, term: IndexTerm, low: int, high: int) -> list[int]:
        """Return the revisions that may have the term, in order. Safe to call from any thread."""
        number = term.hash
        if self.shared_terms[term.kind] == number:
            found = self._revisions
            return found[bisect_left(found, low) : bisect_right(found, high)]
        low, high = max(low, self.first_revision), min(high, self.first_revision | REVISION_MASK)
        offset = self._offset(number)
        begin, end = offset + low, offset + high
        return [each - offset for each in self._postings[term.kind] if begin <= each <= end]

    def postings(self) -> tuple[list[int], list[int]]:
        """Return the sorted, distinct postings, and the hashes of the terms that all events
        share."""
        if self.last_revision - self.first_revision + 1 != len(self._revisions):
            for kind in range(_KINDS):  # there are gaps, and a stretch would cover them
                self._expand_shared_term(kind)
        shared_terms = {number for number in self.shared_terms if number is not None}
        every = [posting for postings in self._postings for posting in postings]
        every.sort()
        # Terms of different kinds may have the same hash.
        distinct = [each for each in dict.fromkeys(every) if each >> 32 not in shared_terms]
        return distinct, sorted(shared_terms)


def _fields(metas: Sequence[Meta | None]) -> Sequence[Sequence[Any]]:
    """Return the actor, correlation and causation columns, one item each if all metas are equal."""
    if metas.count(metas[0]) == len(metas):
        return [(value,) for value in expand_meta(metas[0])[:3]]
    return [
        [meta[at] if meta is not None and len(meta) > at else None for meta in metas]
        for at in range(3)
    ]


def _hash(kind: int, value: Identifier) -> int:
    encoded = value.encode() if isinstance(value, str) else b"#%d" % value
    return crc32(encoded, _SEEDS[kind]) & _HASH_MASK
