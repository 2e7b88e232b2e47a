"""The ordered event log, with one row for each Raft entry that emitted events.

A batch row holds the events of its entry as one msgpack array, so a thousand events cost one insert
and no secondary index. Only a restore or an import from etcd skips revisions (`history.py`).
Retention can remove events anywhere but at the end: a batch that lost all of its events has no row,
and one that lost some has nil in their positions. The newest event is always kept, so the table
alone determines the next revision, and an empty read means that the reader is at the head.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from tremula.events import sources
from tremula.events.event import Event, Meta, array_header, decode, topic_name
from tremula.limits.events import (
    SEGMENT_BYTES_MAX,
    TAIL_BYTES_MAX,
    TAIL_EVENTS_MAX,
    TOPIC_MATCHES_CACHED_MAX,
    TOPIC_SEGMENTS_MAX,
)

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS event_batches(
    first_revision INTEGER PRIMARY KEY,
    count INTEGER NOT NULL,
    log_index INTEGER NOT NULL,
    wall_ms INTEGER NOT NULL,
    events BLOB NOT NULL             -- msgpack array of `count` items: an event, or nil
) STRICT;
"""

_SELECT_FROM: Final = (
    "SELECT first_revision, count, log_index, wall_ms, events FROM event_batches"
    " WHERE first_revision >= (SELECT coalesce(max(first_revision), 0) FROM event_batches"
    " WHERE first_revision <= ?) ORDER BY first_revision"
)
_SPARSE_BATCHES_MAX: Final = 1_024
_SPARSE_SHARE: Final = 16
SHARED_FROM_EVENTS: Final = 64
"""Smaller batches are not worth caching, and many of them are decoded in one read."""
_SHARED_BYTES_MAX: Final = 256 * 1024
_SHARED_BATCHES_MAX: Final = 16
_revision_of: Final = attrgetter("revision")
_first_revision: Final = attrgetter("first_revision")
_size_of: Final = attrgetter("size_bytes")
_NIL: Final = b"\xc0"
_TOPIC_BYTES_MAX: Final = TOPIC_SEGMENTS_MAX * (SEGMENT_BYTES_MAX + 1) + 5  # packed size
_DECODING_ERRORS: Final = (msgpack.UnpackException, LookupError, TypeError, ValueError)


class MalformedBatch(Exception):
    """A stored batch cannot be decoded.

    After a lost write, a large row can end in an old page, which passes all of SQLite's checks.
    """

    def __init__(self, first_revision: int) -> None:
        super().__init__(f"the events from revision {first_revision} are malformed")


class Compacted(NamedTuple):
    """The result of a read when retention has removed some of the requested events."""

    first_revision: int  # from here on nothing is missing


@dataclass(slots=True, repr=False)
class Batch:
    """The events of one Raft entry, decoded on demand."""

    first_revision: int
    count: int
    log_index: int
    wall_ms: int
    blob: bytes
    _events: list[Event] | None = field(default=None, init=False, compare=False)

    @classmethod
    def from_packed(
        cls,
        first_revision: int,
        log_index: int,
        wall_ms: int,
        packed_events: Sequence[bytes],
        count: int | None = None,
    ) -> Batch:
        """Build a batch from packed events. Pass `count` if an item holds several events."""
        count = len(packed_events) if count is None else count
        blob = b"".join((array_header(count), *packed_events))
        return cls(first_revision, count, log_index, wall_ms, blob)

    def to_row(self) -> tuple[int, int, int, int, bytes]:
        """Return the batch as a table row."""
        return self.first_revision, self.count, self.log_index, self.wall_ms, self.blob

    def events(self, from_revision: int, events_max: int) -> list[Event]:
        """Return the events from `from_revision` on, decoding only those."""
        skip = max(0, from_revision - self.first_revision)
        if self._events is not None:
            if len(self._events) < self.count:  # retention left gaps
                skip = bisect_left(self._events, from_revision, key=_revision_of)
            return self._events[skip : skip + events_max]
        try:
            return decode(
                self.blob, self.first_revision, self.log_index, self.wall_ms, skip, events_max
            )
        except _DECODING_ERRORS as error:
            raise MalformedBatch(self.first_revision) from error

    def cache_decoded(self) -> Batch:
        """Cache the decoded events, for a batch that has many readers. Return the batch."""
        if self._events is None:
            self._events = self.events(self.first_revision, self.count)
        return self


def append(connection: apsw.Connection, batch: Batch) -> None:
    """Store the events of one entry. They must follow the newest stored event."""
    connection.execute("INSERT INTO event_batches VALUES(?, ?, ?, ?, ?)", batch.to_row())


def read(
    connection: apsw.Connection,
    from_revision: int,
    events_max: int,
    bytes_max: int,
    last: int | None = None,
) -> list[Event]:
    """Read events in order from `from_revision`. The result is empty past the end of the log.

    Return at most `events_max` events, and at most `bytes_max` of stored size unless the first
    event alone is larger. Batches that begin after `last` are not read.

    Events that retention removed are skipped. A reader that must not miss any should check
    `has_gap`, then call `retention.compacted` to learn whether the gap affects it.
    """
    collected = _EventCollector(events_max, bytes_max)
    rows = connection.execute(_SELECT_FROM, (from_revision,))
    for row in rows:
        if last is not None and row[0] > last:
            break
        if not collected.add(Batch(*row), from_revision):
            break
    return collected.events


class Columns(NamedTuple):
    """Stored events by column, for callers that scan them without building an `Event` for each.

    The columns are never empty.
    """

    revisions: Sequence[int]
    topics: Sequence[int | str]
    keys: Sequence[str | None]
    metas: Sequence[Meta | None]
    log_index: int  # of the last event, as is `wall_ms`
    wall_ms: int


def columns(
    connection: apsw.Connection, from_revision: int, events_max: int, bytes_max: int
) -> Columns | None:
    """Like `read`, but return columns, or None. May exceed `bytes_max` by one entry."""
    revisions: list[int] = []
    events: list[Any] = []
    last = 0, 0
    for first, count, *at, blob in connection.execute(_SELECT_FROM, (from_revision,)):
        skip = max(0, from_revision - first)
        if skip >= count:
            continue
        stored = _unpack(first, count, blob)
        events_left = events_max - len(events)
        part: Sequence[Any] = stored[skip : skip + events_left]
        if None in part:  # retention left gaps: fill the space with later events
            present = [n for n in range(skip, count) if stored[n] is not None][:events_left]
            revisions += [first + n for n in present]
            part = [stored[n] for n in present]
        else:
            revisions += range(first + skip, first + skip + len(part))
        if part:
            events += part
            last = at
        bytes_max -= len(blob)
        if len(events) >= events_max or bytes_max <= 0:
            break
    if not events:
        return None
    topics, keys, _, metas = zip(*events, strict=True)
    return Columns(revisions, topics, keys, metas, *last)


def verify(connection: apsw.Connection) -> None:
    """Unpack the whole log. Raises MalformedBatch."""
    for batch in batches(connection, 0):
        _unpack(batch.first_revision, batch.count, batch.blob)


def _unpack(first_revision: int, count: int, blob: bytes) -> tuple[Any, ...]:
    """Return the stored fields of each event, or None for one that retention removed."""
    try:
        stored = msgpack.unpackb(blob, use_list=False, strict_map_key=False)
    except _DECODING_ERRORS as error:
        raise MalformedBatch(first_revision) from error
    # Other bytes within the array rarely leave it valid, but its last byte can be any number.
    match stored:
        case (*_, None | (int() | str(), str() | None, _, tuple() | None)) if len(stored) == count:
            return tuple(stored)
    raise MalformedBatch(first_revision)


def newest(
    connection: apsw.Connection, events_max: int, bytes_max: int
) -> list[tuple[Event, str | None]]:
    """Return the newest events in order, with their sources. One entry may exceed `bytes_max`."""
    found: list[tuple[Event, str | None]] = []
    for row in connection.execute("SELECT * FROM event_batches ORDER BY first_revision DESC"):
        batch = Batch(*row)
        stored = _unpack(batch.first_revision, batch.count, batch.blob)
        for event in reversed(batch.events(batch.first_revision, batch.count)):
            found.append((event, sources.in_meta(stored[event.ordinal][-1])))
        bytes_max -= len(batch.blob)
        if len(found) >= events_max or bytes_max <= 0:
            break
    return found[:events_max][::-1]


def event_at(connection: apsw.Connection, revision: int) -> Event | None:
    """Return the event at a revision, or None if it does not exist yet or was removed."""
    return read_one(partial(read, connection), revision)


def read_one(read_events: Callable[[int, int, int], list[Event]], revision: int) -> Event | None:
    """Like `event_at`, through a node's `read_events`."""
    found = read_events(revision, 1, 1)
    return found[0] if found and found[0].revision == revision else None


def batches(connection: apsw.Connection, from_revision: int) -> Iterator[Batch]:
    """Yield batches in order, from the one that contains `from_revision` or else the next."""
    for row in connection.execute(_SELECT_FROM, (from_revision,)):
        batch = Batch(*row)
        if batch.first_revision + batch.count > from_revision:
            yield batch


def has_gap(events: Sequence[Event], from_revision: int) -> bool:
    """Return whether a revision is missing between `from_revision` and the last event read."""
    return bool(events) and events[-1].revision - from_revision + 1 != len(events)


def first_revision(connection: apsw.Connection) -> int:
    """Return the first revision of the oldest remaining batch, or 1 if the log is empty."""
    return int(connection.execute("SELECT coalesce(min(first_revision), 1) FROM event_batches").get)


def last_revision(connection: apsw.Connection) -> int:
    """Return the newest revision, or 0 if the log is empty."""
    row = connection.execute(
        "SELECT first_revision + count - 1 FROM event_batches ORDER BY first_revision DESC LIMIT 1"
    ).get
    return int(row or 0)


def batch_range_at(connection: apsw.Connection, revision: int) -> tuple[int, int] | None:
    """Return the half-open revision range of the batch that contains `revision`.

    If retention removed that batch, use the next one. Return None if there is none.
    """
    row: Any = connection.execute(
        "SELECT first_revision, first_revision + count FROM event_batches"
        " WHERE first_revision <= ? ORDER BY first_revision DESC LIMIT 1",
        (revision,),
    ).get
    if row is None or row[1] <= revision:
        row = connection.execute(
            "SELECT first_revision, first_revision + count FROM event_batches"
            " WHERE first_revision > ? ORDER BY first_revision LIMIT 1",
            (revision,),
        ).get
    return None if row is None else (int(row[0]), int(row[1]))


def is_sparse(connection: apsw.Connection, first: int, last: int) -> bool:
    """Return whether retention left so few events in this range that a scan is cheap."""
    batches, events = connection.execute(
        "SELECT count(*), coalesce(sum(count), 0) FROM (SELECT count FROM event_batches"
        " WHERE first_revision BETWEEN ? AND ? LIMIT ?)",
        (first, last, _SPARSE_BATCHES_MAX + 1),
    ).get
    return bool(batches <= _SPARSE_BATCHES_MAX and events * _SPARSE_SHARE <= last - first)


def last_up_to(connection: apsw.Connection, revision: int) -> int:
    """Return the newest revision up to `revision` that lies in a stored batch, or 0."""
    end: Any = connection.execute(
        "SELECT first_revision + count FROM event_batches WHERE first_revision <= ?"
        " ORDER BY first_revision DESC LIMIT 1",
        (revision,),
    ).get
    return 0 if end is None else min(revision, int(end) - 1)


def revision_at_or_after(connection: apsw.Connection, wall_ms: int) -> int:
    """Return the first revision whose time is at least `wall_ms`, or one past the end of the log.

    The cluster clock never runs backwards along the log, so this is a binary search by revision and
    writes need no time index. Retention may have removed the event at the returned revision. A read
    from there continues with the remaining events.
    """
    low, high = first_revision(connection), last_revision(connection) + 1
    while low < high:
        middle = (low + high) // 2
        row = connection.execute(
            "SELECT first_revision, count, wall_ms FROM event_batches"
            " WHERE first_revision <= ? ORDER BY first_revision DESC LIMIT 1",
            (middle,),
        ).fetchone()
        assert row is not None, "no revision below the first batch is looked at"
        first, count, at = row
        if at < wall_ms:
            low = max(first + count, middle + 1)  # there may be a gap between batches
        else:
            high = first
    following = connection.execute(
        "SELECT min(first_revision) FROM event_batches WHERE first_revision >= ?", (low,)
    ).get
    return low if following is None else int(following)


class EventLocation(NamedTuple):
    """The location of an undecoded event within its batch."""

    revision: int
    topic: str
    start: int  # byte offset in the batch
    end: int


def event_locations(batch: Batch) -> list[EventLocation]:
    """Locate the remaining events of a batch.

    Retention calls this for every event, so it unpacks none of them: it skips each one and reads
    the topic directly from the bytes.
    """
    blob = batch.blob
    unpacker = msgpack.Unpacker(max_buffer_size=len(blob))
    unpacker.feed(blob)
    skip, tell = unpacker.skip, unpacker.tell
    found: list[EventLocation] = []
    try:
        count = unpacker.read_array_header()
        start = tell()
        for revision in range(batch.first_revision, batch.first_revision + count):
            skip()
            end = tell()
            if blob[start] != _NIL[0]:
                found.append(EventLocation(revision, _topic_of(blob, start), start, end))
            start = end
    except _DECODING_ERRORS as error:
        raise MalformedBatch(batch.first_revision) from error
    return found


def _topic_of(blob: bytes, start: int) -> str:
    """Read the topic of the event at `start`. It is the first item of a four-item array."""
    head = blob[start + 1]
    if 0xA0 <= head <= 0xBF:  # a string of up to 31 bytes
        return _text(blob[start + 2 : start + 2 + (head & 0x1F)])
    if head == 0xD9:  # a string of up to 255 bytes
        return _text(blob[start + 3 : start + 3 + blob[start + 2]])
    unpacker = msgpack.Unpacker()
    unpacker.feed(blob[start + 1 : start + 1 + _TOPIC_BYTES_MAX])
    return topic_name(unpacker.unpack())


@lru_cache(TOPIC_MATCHES_CACHED_MAX)
def _text(encoded: bytes) -> str:
    return encoded.decode()


def remove_events(connection: apsw.Connection, batch: Batch, kept: Sequence[EventLocation]) -> None:
    """Remove all events of a batch except those `kept`. No revision changes."""
    if not kept:
        connection.execute(
            "DELETE FROM event_batches WHERE first_revision = ?", (batch.first_revision,)
        )
        return
    parts = [_NIL] * batch.count
    for location in kept:
        parts[location.revision - batch.first_revision] = batch.blob[location.start : location.end]
    connection.execute(
        "UPDATE event_batches SET events = ? WHERE first_revision = ?",
        (array_header(len(parts)) + b"".join(parts), batch.first_revision),
    )


def replace_data(
    connection: apsw.Connection, batch: Batch, data: Mapping[int, object]
) -> list[tuple[int, str, int]]:
    """Replace the data of some events of a batch, given by revision.

    Return the revision, the topic and the growth in bytes of each.
    """
    blob, parts, copied_to = batch.blob, [], 0
    resized: list[tuple[int, str, int]] = []
    for revision, topic, start, end in event_locations(batch):
        if revision in data:
            code, key, _, meta = msgpack.unpackb(blob[start:end], strict_map_key=False)
            packed = msgpack.packb((code, key, data[revision], meta))
            parts += [blob[copied_to:start], packed]
            copied_to = end
            resized.append((revision, topic, len(packed) - (end - start)))
    connection.execute(
        "UPDATE event_batches SET events = ? WHERE first_revision = ?",
        (b"".join((*parts, blob[copied_to:])), batch.first_revision),
    )
    return resized


class RecentBatches[T]:
    """An LRU cache of the result of `convert` for large stored batches.

    The members of a group read the same backlog at about the same time, each in several steps.
    """

    def __init__(self, convert: Callable[[Batch], T]) -> None:
        self._convert = convert
        self._recent: dict[int, tuple[Batch, T]] = {}  # by first revision

    def get(self, batch: Batch) -> T | None:
        """Return the converted batch, or None if it is too small or too large to cache."""
        if batch.count < SHARED_FROM_EVENTS or len(batch.blob) > _SHARED_BYTES_MAX:
            return None
        known = self._recent.pop(batch.first_revision, None)
        if known is None or known[0] != batch:  # retention and erasure rewrite batches
            known = batch, self._convert(batch)
        self._recent[batch.first_revision] = known
        if len(self._recent) > _SHARED_BATCHES_MAX:
            del self._recent[next(iter(self._recent))]
        return known[1]

    def clear(self) -> None:
        self._recent.clear()


class Tail:
    """An in-memory cache of the newest batches, so that readers at the head avoid SQLite.

    It holds nothing at or below the last revision that retention removed (see `forget`), so memory
    and disk show the same log. It is bounded in events and bytes, but keeps a single batch that
    exceeds the bounds.
    """

    def __init__(self, events_max: int = TAIL_EVENTS_MAX, bytes_max: int = TAIL_BYTES_MAX) -> None:
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._batches: deque[Batch] = deque()
        self._events = 0
        self._bytes = 0
        self.decoded = RecentBatches(Batch.cache_decoded)  # of those before the tail

    @property
    def first_revision(self) -> int | None:
        """The oldest revision held, or None while the tail is empty."""
        return self._batches[0].first_revision if self._batches else None

    def append(self, batch: Batch) -> None:
        """Add a newly applied batch. A gap, caused by a snapshot, first clears the tail."""
        batches = self._batches
        if batches and batches[-1].first_revision + batches[-1].count != batch.first_revision:
            self.clear()
        batches.append(batch)
        self._events += batch.count
        self._bytes += len(batch.blob)
        while (self._events > self._events_max or self._bytes > self._bytes_max) and (
            len(batches) > 1
        ):
            oldest = batches.popleft()
            self._events -= oldest.count
            self._bytes -= len(oldest.blob)

    def forget(self, up_to_revision: int) -> None:
        """Drop every batch that begins at or below a revision that retention removed."""
        self.decoded.clear()
        batches = self._batches
        while batches and batches[0].first_revision <= up_to_revision:
            oldest = batches.popleft()
            self._events -= oldest.count
            self._bytes -= len(oldest.blob)

    def clear(self) -> None:
        """Drop all batches. Readers use the stored log until new ones arrive."""
        self._batches.clear()
        self.decoded.clear()
        self._events = self._bytes = 0

    def read(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event] | None:
        """Read like the module's `read`, or return None if the tail starts too late."""
        batches = self._batches
        if not batches or from_revision < batches[0].first_revision:
            return None
        position = len(batches) - 1
        if from_revision < batches[position].first_revision:
            position = bisect_right(batches, from_revision, key=_first_revision) - 1
        collected = _EventCollector(events_max, bytes_max)
        for index in range(position, len(batches)):
            batch = batches[index]
            batch.cache_decoded()
            if not collected.add(batch, from_revision):
                break
        return collected.events


def read_events(
    tail: Tail,
    connect: Callable[[], apsw.Connection],
    from_revision: int,
    events_max: int,
    bytes_max: int,
) -> list[Event]:
    """Read from the tail if possible, and only otherwise call `connect` and read from disk."""
    events = tail.read(from_revision, events_max, bytes_max)
    if events is not None:
        return events
    collected = _EventCollector(events_max, bytes_max)
    for batch in batches(connect(), from_revision):
        decoded = tail.decoded.get(batch) if events_max >= SHARED_FROM_EVENTS else None
        if not collected.add(decoded or batch, from_revision):
            break
    return collected.events


class _EventCollector:
    """Collects events from batches, up to a count and a byte limit."""

    __slots__ = ("bytes_left", "events", "events_max")

    def __init__(self, events_max: int, bytes_max: int) -> None:
        self.events: list[Event] = []
        self.events_max = events_max
        self.bytes_left = bytes_max

    def add(self, batch: Batch, from_revision: int) -> bool:
        """Add the events of a batch that fit. Return False once a limit is reached."""
        events = self.events
        found = batch.events(from_revision, self.events_max - len(events))
        if len(batch.blob) <= self.bytes_left:
            events += found  # the common case needs no per-event check
            if len(events) >= self.events_max:
                return False
            is_whole = len(found) == batch.count
            self.bytes_left -= len(batch.blob) if is_whole else sum(map(_size_of, found))
            return True
        for event in found:
            if event.size_bytes > self.bytes_left and events:
                return False
            self.bytes_left -= event.size_bytes
            events.append(event)
        return len(events) < self.events_max and self.bytes_left > 0
