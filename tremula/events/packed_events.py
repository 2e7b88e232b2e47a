"""Events that a node sends in their stored form, so that only the consumer decodes them."""

from typing import NamedTuple

import msgpack

from tremula.events.event import E, decode_next, topic_name


class PackedEvents(NamedTuple):
    """Events of one log entry. It takes the place of their items in a response."""

    attempt: int
    stored: bytes  # the events, one after the other, in the format of event.py
    ordinals: list[int]  # of each event; its revision is `first_revision` plus this
    first_revision: int
    log_index: int
    wall_ms: int

    def decode(self, kind: type[E]) -> list[E]:
        """Return the events as they are after the native protocol: nested arrays are lists."""
        batch = self.first_revision, self.log_index, self.wall_ms
        return decode_next(
            kind, unpacker_of(self.stored), self.ordinals, *batch, len(self.ordinals)
        )

    def topics(self) -> set[str]:
        """Return the topics of the events."""
        return set(map(topic_name, {stored[0] for stored in unpacker_of(self.stored)}))


def unpacker_of(stored: bytes) -> msgpack.Unpacker:
    unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=len(stored))
    unpacker.feed(stored)
    return unpacker
