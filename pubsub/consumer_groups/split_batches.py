"""Large batches of the log, split into stored events for the members of partitioned groups.

Every member passes over the whole log. Those that work through the same backlog share the work of
finding each event's topic and partition, and none of them needs the events decoded.

A *batch* is the msgpack array of the events of one Raft entry. Each is `[topic, key, data, meta]`,
with a numeric code for a system topic. Members are sent the stored bytes of their events.
"""

import apsw
import msgpack

from pubsub import log
from pubsub.consumer_groups.packing import split
from tremula.events.event import topic_name
from tremula.events.packed_events import PackedEvents
from tremula.groups.assignment import partitions_of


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
        # The last argument and result of `partitions`.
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


class SplitBatches(log.RecentBatches[SplitBatch | None]):
    """The recently split batches of a node."""

    def __init__(self) -> None:
        super().__init__(_split_batch)

    def at(self, connection: apsw.Connection, revision: int) -> SplitBatch | None:
        """Return the batch that contains `revision`, or None if its events must be decoded."""
        batch = next(log.batches(connection, revision), None)
        return None if batch is None or batch.first_revision > revision else self.get(batch)


def _split_batch(batch: log.Batch) -> SplitBatch | None:
    stored = split(batch.blob, range(batch.count))
    return None if stored is None else SplitBatch(batch, stored)
