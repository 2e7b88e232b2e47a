"""Send a group's events in their stored form, so that only the consumer decodes them.

Decoding events and encoding them again is a third of what a node spends on a large fetch.

The log stores the events of one Raft entry as a *batch*, which is a msgpack array. This module cuts
the bytes of the wanted events out of it. An *ordinal* is an event's position in its batch. Events
that the node has to resolve first, such as replays, are sent as ordinary decoded items instead.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

import apsw
import msgpack

from pubsub import log
from tremula.events.event import (
    GROUP_EVENT_REDRIVEN,
    GROUP_EVENT_REPLAYED,
)
from tremula.events.packed_events import PackedEvents, unpacker_of

PACKED_FROM_EVENTS: Final = 16
"""Fewer events are not worth locating in their batches."""
SKIPS_PER_EVENT: Final = 16
"""Passing over this many events to locate one costs as much as packing saves."""
_NEED_AN_ITEM: Final = frozenset(
    msgpack.packb(stored)[:2]
    for stored in (None, [GROUP_EVENT_REPLAYED, *[None] * 3], [GROUP_EVENT_REDRIVEN, *[None] * 3])
)
"""The first two bytes of a removed event, a replay and a redrive."""


def pack(connection: apsw.Connection, leased: list[list[int]]) -> list[PackedEvents] | None:
    """Pack the events `[[revision, attempt], ...]`, if they are many and in log order. Hot path.

    Return None otherwise, or if one is a redelivery, a replay, a redrive, or no longer in the log.
    """
    revisions = [revision for revision, attempt in leased if attempt == 1]
    if len(revisions) < max(len(leased), PACKED_FROM_EVENTS) or revisions != sorted(revisions):
        return None
    packed: list[PackedEvents] = []
    batches: Iterator[log.Batch] = iter(())
    at = following = 0  # an index into `revisions`, and the revision after the previous batch
    skips_left = SKIPS_PER_EVENT * len(revisions)
    while at < len(revisions):
        if revisions[at] != following:  # otherwise its batch is the query's next row
            batches = log.batches(connection, revisions[at])
        batch = next(batches, None)
        if batch is None or batch.first_revision > revisions[at]:
            return None
        first, following = batch.first_revision, batch.first_revision + batch.count
        end = bisect_left(revisions, following, at)
        ordinals = [revision - first for revision in revisions[at:end]]
        skips_left -= ordinals[-1] + 1
        if skips_left < 0 or (events := split(batch.blob, ordinals)) is None:
            return None
        stored = b"".join(events)
        packed.append(PackedEvents(1, stored, ordinals, first, batch.log_index, batch.wall_ms))
        at = end
    return packed


def split(blob: bytes, ordinals: Sequence[int]) -> list[bytes] | None:
    """Return these events of a batch, or None if one needs an item of its own. Hot path."""
    unpacker = unpacker_of(blob)
    unpacker.read_array_header()
    skip, tell = unpacker.skip, unpacker.tell
    starts = [tell()]
    # `skip` returns None, so this collects the offset after each event.
    starts += [skip() or tell() for _ in range(ordinals[-1] + 1)]
    events = [blob[starts[each] : starts[each + 1]] for each in ordinals]
    return events if _NEED_AN_ITEM.isdisjoint([event[:2] for event in events]) else None
