"""Large batches of the log, split into stored events for the members of partitioned groups.

Every member passes over the whole log. Those that work through the same backlog share the work of
finding each event's topic and partition, and none of them needs the events decoded.
"""

from typing import Final

import apsw
import msgpack

from pubsub import log
from pubsub.consumer_groups.assignment import partitions_of
from pubsub.consumer_groups.packed_events import PackedEvents, split
from pubsub.events import topic_name

SPLIT_FROM_EVENTS: Final = 64
"""Smaller batches are decoded, many in one read."""
_BATCH_BYTES_MAX: Final = 256 * 1024
_CACHED_BATCHES_MAX: Final = 16


class SplitBatch:
    """One batch, with a list item for each of its events."""

    __slots__ = ("_keys", "_partitions", "_stored", "batch", "distinct_topics", "topics")

    def __init__(self, batch: log.Batch, stored: list[bytes]) -> None:
        self.batch = batch
        self._stored = stored
        events = msgpack.unpackb(batch.blob, use_list=False, strict_map_key=False)
        codes, keys, _, _ = zip(*events, strict=True)
        names = {code: topic_name(code) for code in set(codes)}
        self.topics = list(map(names.__getitem__, codes))
        self.distinct_topics = sorted(names.values())
        self._keys = [self.topics[at] if key is None else key for at, key in enumerate(keys)]
        self._partitions: tuple[int, list[int]] = (0, [])

    def partitions(self, count: int) -> list[int]:
        """Return the partition of each event in a group with this many."""
        if self._partitions[0] != count:
            self._partitions = count, partitions_of(self._keys, count)
        return self._partitions[1]

    def pack(self, ordinals: list[int]) -> PackedEvents:
        """Return the events at these positions."""
        batch, stored = self.batch, b"".join(map(self._stored.__getitem__, ordinals))
        return PackedEvents(
            1, stored, ordinals, batch.first_revision, batch.log_index, batch.wall_ms
        )


class SplitBatches:
    """The recently read batches of a node."""

    def __init__(self) -> None:
        self._recent: dict[int, tuple[log.Batch, SplitBatch | None]] = {}  # by first revision

    def at(self, connection: apsw.Connection, revision: int) -> SplitBatch | None:
        """Return the batch that contains `revision`, or None if its events must be decoded."""
        batch = next(log.batches(connection, revision), None)
        if batch is None or batch.first_revision > revision:
            return None
        if batch.count < SPLIT_FROM_EVENTS or len(batch.blob) > _BATCH_BYTES_MAX:
            return None
        known = self._recent.pop(batch.first_revision, None)
        if known is None or known[0] != batch:  # retention and erasure rewrite batches
            stored = split(batch.blob, range(batch.count))
            known = batch, None if stored is None else SplitBatch(batch, stored)
        self._recent[batch.first_revision] = known
        if len(self._recent) > _CACHED_BATCHES_MAX:
            del self._recent[next(iter(self._recent))]
        return known[1]
