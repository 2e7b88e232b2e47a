"""Summaries of events, which are all that a fetch needs: topic, key, addressed group and size.

The newest are cached, because many fetches read the same batch. The cache is not state: results are
the same without it. A batch from which retention deleted an event is shorter, so its old summary is
no longer found.

A *batch* is one row of the log: a msgpack array of `[topic, key, data, meta]`, with nil for a
deleted event and a number for a system topic. An *addressed* event, such as a redrive, is for one
named group, whatever that group's pattern.
"""

from typing import Final

import apsw
import msgpack

from tremula.events.addressing import ADDRESSED
from tremula.events.event import SYSTEM_TOPICS, topic_name
from tremula.limits.events import EVENT_SUMMARIES_MAX

EventSummary = tuple[str, str | None, str | None, int]
"""`(topic, key, the group that it is addressed to, stored bytes)`."""

# The first item of their data names the addressed group (`addressing`).
_ADDRESSED_TOPICS: Final = frozenset(
    code for code, name in SYSTEM_TOPICS.items() if name in ADDRESSED
)

# A batch this small is read with its row, which is cheaper than a separate query.
_SMALL_BYTES: Final = 2_048
BATCHES: Final = (
    "SELECT first_revision, count, length(events),"
    f" CASE WHEN length(events) <= {_SMALL_BYTES} THEN events END FROM event_batches"
    " WHERE first_revision >= (SELECT coalesce(max(first_revision), 0) FROM event_batches"
    " WHERE first_revision <= ?) ORDER BY first_revision"
)
"""Selects the batches from the one that contains a revision, with the arguments of `of_batch`."""


class SummaryCache:
    """A cache of the summaries of recently read batches."""

    __slots__ = ("_batches", "_size")

    def __init__(self) -> None:
        self._batches: dict[tuple[int, int], list[EventSummary | None]] = {}
        self._size = 0

    def of_batch(
        self,
        connection: apsw.Connection,
        first_revision: int,
        size_bytes: int,
        blob: bytes | None = None,
    ) -> list[EventSummary | None]:
        """Return the summaries of the batch of this size at `first_revision`, with None for deleted
        events. Passing `blob` saves a query. Hot path."""
        found = self._batches.get((first_revision, size_bytes))
        if found is None:
            if blob is None:
                blob = connection.execute(
                    "SELECT events FROM event_batches WHERE first_revision = ?", (first_revision,)
                ).get
            found = summarize(blob)
            self._size += len(found)
            while self._size > EVENT_SUMMARIES_MAX and self._batches:
                self._size -= len(self._batches.pop(next(iter(self._batches))))
            self._batches[first_revision, size_bytes] = found
        return found


def summarize(blob: bytes) -> list[EventSummary | None]:
    """Return the summaries of the events of one batch, in order."""
    unpacker = msgpack.Unpacker(use_list=False, strict_map_key=False, max_buffer_size=len(blob))
    unpacker.feed(blob)
    unpacker.read_array_header()
    summaries: list[EventSummary | None] = []
    add, tell = summaries.append, unpacker.tell
    end = tell()
    for stored in unpacker:
        start, end = end, tell()
        if stored is None:
            add(None)
        elif (topic := stored[0]).__class__ is str:
            add((topic, stored[1], None, end - start))
        else:
            addressee = stored[2][0] if topic in _ADDRESSED_TOPICS else None
            add((topic_name(topic), stored[1], addressee, end - start))
    return summaries
