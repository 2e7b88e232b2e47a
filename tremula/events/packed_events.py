"""Events that a node sends in their stored form, so that only the consumer decodes them."""

from typing import Annotated, NamedTuple

import msgpack

from tremula.events.event import Event, decode_next, topic_name
from tremula.values.doc import Doc


class PackedEvents(NamedTuple):
    """Events of one log entry, in their stored form. Sent only with `packed`."""

    attempt: int
    stored: Annotated[bytes, Doc("One `[topic, key, data, meta]` in msgpack for each event.")]
    ordinals: Annotated[list[int], Doc("The position of each event in its entry.")]
    first_revision: Annotated[int, Doc("The revision of the event at position 0.")]
    log_index: int
    wall_ms: Annotated[int, Doc("Milliseconds since 1970.")]

    def decode[E: Event](self, kind: type[E]) -> list[E]:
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
