"""Messages between two of our processes: a stream of msgpack arrays."""

from collections.abc import Iterator
from typing import Any

import msgpack


class FrameReader:
    """Splits a byte stream into messages. Raises ValueError on invalid data."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._unpacker = msgpack.Unpacker(
            use_list=False, strict_map_key=False, max_buffer_size=frame_bytes_max
        )

    def feed(self, data: bytes) -> Iterator[tuple[Any, ...]]:
        try:
            self._unpacker.feed(data)
            for message in self._unpacker:
                if not isinstance(message, tuple) or not message:
                    raise ValueError("not a message")
                yield message
        except (msgpack.UnpackException, msgpack.BufferFull, RecursionError) as error:
            raise ValueError(f"not a stream of messages: {type(error).__name__}") from error


def pack(*message: object) -> bytes:
    """Encode a message. Raise ValueError, TypeError or OverflowError if msgpack cannot."""
    packed: bytes = msgpack.packb(message)
    return packed
