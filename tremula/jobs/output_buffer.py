"""Collect the small writes of one start of a job or a step into numbered batches. It does no I/O.

A batch stays here until the cluster has acknowledged it, and apply ignores one that it already has.
So two senders need not wait for each other: the final flush just repeats what is in flight.
"""

import json
import threading
from collections import deque
from itertools import groupby
from typing import Final, NamedTuple

from tremula.errors import LimitExceeded
from tremula.limits.output import OUTPUT_BATCH_BYTES_MAX, OUTPUT_BUFFER_BYTES_MAX

_PIECE_CHARACTERS_MAX: Final = OUTPUT_BATCH_BYTES_MAX // 8  # an escaped one takes up to 6 bytes
_ITEMS_BYTES_MAX: Final = OUTPUT_BATCH_BYTES_MAX - len("[]")
_quote: Final = json.JSONEncoder(ensure_ascii=False).encode


class Batch(NamedTuple):
    """The last two arguments of `job.output`."""

    number: int
    data: str


class _Piece(NamedTuple):
    is_text: bool
    encoded: str  # as JSON
    size_bytes: int  # with a comma


class OutputBuffer:
    """The output that the cluster has not acknowledged. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may write
        self._pieces: deque[_Piece] = deque()
        self._size_bytes = 0
        self._in_flight: Batch | None = None
        self._batches = 0

    @property
    def is_empty(self) -> bool:
        """Whether all output has been acknowledged."""
        with self._lock:
            return not self._pieces and self._in_flight is None

    @property
    def has_written(self) -> bool:
        """Whether the start has any output, sent or not."""
        with self._lock:
            return bool(self._pieces or self._batches)

    @property
    def has_full_batch(self) -> bool:
        """Whether waiting would not make the next batch any larger."""
        return self._size_bytes >= _ITEMS_BYTES_MAX

    def add_text(self, text: str) -> None:
        """Add text of any length. Raises LimitExceeded, and ValueError for a lone surrogate."""
        starts = range(0, len(text), _PIECE_CHARACTERS_MAX)
        parts = [_quote(text[start : start + _PIECE_CHARACTERS_MAX]) for start in starts]
        self._add([_Piece(True, part, len(part.encode()) + 1) for part in parts])

    def add_value(self, encoded: str) -> None:
        """Add the JSON of a value. Raises LimitExceeded."""
        size_bytes = len(encoded.encode()) + 1
        if size_bytes > _ITEMS_BYTES_MAX:
            raise LimitExceeded("output_batch_bytes_max", size_bytes + 2, OUTPUT_BATCH_BYTES_MAX)
        self._add([_Piece(False, encoded, size_bytes)])

    def _add(self, pieces: list[_Piece]) -> None:
        with self._lock:
            size_bytes = self._size_bytes + sum(piece.size_bytes for piece in pieces)
            if size_bytes > OUTPUT_BUFFER_BYTES_MAX:
                raise LimitExceeded("output_buffer_bytes_max", size_bytes, OUTPUT_BUFFER_BYTES_MAX)
            self._pieces += pieces
            self._size_bytes = size_bytes

    def next_batch(self) -> Batch | None:
        """Return the batch to send, which is the same until `acknowledge`."""
        with self._lock:
            if self._in_flight is None and self._pieces:
                self._in_flight = Batch(self._batches, _as_array(self._take_pieces()))
                self._batches += 1
            return self._in_flight

    def acknowledge(self, batch: Batch) -> None:
        """Note that the cluster has a batch."""
        with self._lock:
            if self._in_flight is batch:
                self._in_flight = None

    def _take_pieces(self) -> list[_Piece]:
        taken, size_bytes = [], 0
        while self._pieces and size_bytes + self._pieces[0].size_bytes <= _ITEMS_BYTES_MAX:
            taken.append(self._pieces.popleft())
            size_bytes += taken[-1].size_bytes
        self._size_bytes -= size_bytes
        return taken


def _as_array(pieces: list[_Piece]) -> str:
    """Join adjacent text into one string."""
    items = []
    for is_text, group in groupby(pieces, key=lambda piece: piece.is_text):
        if is_text:
            items.append('"' + "".join(piece.encoded[1:-1] for piece in group) + '"')
        else:
            items += [piece.encoded for piece in group]
    return f"[{','.join(items)}]"
