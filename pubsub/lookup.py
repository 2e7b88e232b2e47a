"""Look up single events during apply without decoding their whole batch each time.

A command that refers to many events usually refers to neighbours in one batch, which may hold
thousands. Recently used batches are therefore cached with the offset of each event. The cache is
not state: results are the same without it. Its key includes the batch's size, so a copy is no
longer found once retention removes an event from the batch.

A *batch* is one row of the log: a msgpack array with `[topic, key, data, meta]` for each event of a
Raft entry. The *meta* holds the actor and the tracing fields.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from tremula.events import sources
from tremula.events.event import Event, Meta, array_header, decode
from tremula.limits.events import LOOKUP_BATCHES_MAX, LOOKUP_BYTES_MAX

_BATCH_OF: Final = (
    "SELECT first_revision, count, log_index, wall_ms, length(events) FROM event_batches"
    " WHERE first_revision <= ? ORDER BY first_revision DESC LIMIT 1"
)


class _CachedBatch(NamedTuple):
    """A batch and the start offset of each event, followed by the end offset of the last."""

    blob: bytes
    offsets: list[int]
    first_revision: int
    log_index: int
    wall_ms: int

    def packed_event(self, revision: int) -> bytes:
        ordinal = revision - self.first_revision
        return self.blob[self.offsets[ordinal] : self.offsets[ordinal + 1]]


class EventLookup:
    """A cache of the batches in which events were recently looked up."""

    __slots__ = ("_cache", "_cached_bytes", "loaded_bytes")

    def __init__(self) -> None:
        self._cache: dict[tuple[int, int], _CachedBatch] = {}
        self._cached_bytes = 0
        self.loaded_bytes = 0  # of all batches that were read

    def event_at(self, connection: apsw.Connection, revision: int) -> Event | None:
        """Like `log.event_at`: return None for a future or removed event. Hot path."""
        batch = self._batch_of(connection, revision)
        if batch is None:
            return None
        blob = array_header(1) + batch.packed_event(revision)
        found = decode(blob, revision, batch.log_index, batch.wall_ms, 0, 1)
        if not found:
            return None
        ordinal = revision - batch.first_revision
        return Event._make((*found[0][:-2], ordinal, found[0].size_bytes))  # `_replace` is slow

    def metas_at(self, connection: apsw.Connection, revisions: Iterable[int]) -> dict[int, Meta]:
        """Return the stored metas of the events that have one, with one query for each batch.
        Hot path."""
        metas: dict[int, Meta] = {}
        batch = None
        for revision in sorted(revisions):
            if batch is None or revision - batch.first_revision >= len(batch.offsets) - 1:
                batch = self._batch_of(connection, revision)
            if batch is None:
                continue
            packed = batch.packed_event(revision)
            stored = msgpack.unpackb(packed, use_list=False, strict_map_key=False)
            if stored is not None and stored[-1] is not None:
                metas[revision] = stored[-1]
        return metas

    def source_at(self, connection: apsw.Connection, revision: int) -> str | None:
        """Return the handler, job or group that wrote an event, if any."""
        return sources.in_meta(self.metas_at(connection, [revision]).get(revision))

    def _batch_of(self, connection: apsw.Connection, revision: int) -> _CachedBatch | None:
        row: Any = connection.execute(_BATCH_OF, (revision,)).fetchone()
        if row is None:
            return None
        first_revision, count, log_index, wall_ms, size_bytes = row
        if revision >= first_revision + count:
            return None
        cached = self._cache.get((first_revision, size_bytes))
        if cached is not None:
            return cached
        blob = connection.execute(
            "SELECT events FROM event_batches WHERE first_revision = ?", (first_revision,)
        ).get
        cached = _CachedBatch(blob, _offsets(blob), first_revision, log_index, wall_ms)
        self._cache[first_revision, size_bytes] = cached
        self._cached_bytes += size_bytes
        self.loaded_bytes += size_bytes
        # Evict the oldest batches while either limit is exceeded, but keep the new one.
        while len(self._cache) > (
            1 if self._cached_bytes > LOOKUP_BYTES_MAX else LOOKUP_BATCHES_MAX
        ):
            oldest = next(iter(self._cache))
            del self._cache[oldest]
            _, oldest_bytes = oldest
            self._cached_bytes -= oldest_bytes
        return cached


def batch_bytes(connection: apsw.Connection, revisions: Iterable[int]) -> int:
    """Return the size of the batches that looking up these events would read. Hot path."""
    size = end = 0
    for revision in sorted(revisions):
        if revision >= end:
            row: Any = connection.execute(_BATCH_OF, (revision,)).fetchone()
            if row is None:
                continue
            first_revision, count, _, _, size_bytes = row
            end = first_revision + count
            if revision < end:
                size += size_bytes
    return size


def _offsets(blob: bytes) -> list[int]:
    unpacker = msgpack.Unpacker(max_buffer_size=len(blob))
    unpacker.feed(blob)
    count = unpacker.read_array_header()
    skip, tell = unpacker.skip, unpacker.tell
    offsets = [tell()]
    for _ in range(count):
        skip()
        offsets.append(tell())
    return offsets
