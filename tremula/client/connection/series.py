"""Send consecutive requests as one message (ADR 0013). Hot path.

The envelope of a small request costs the client and the node more than its content. A series holds
requests with the same name and session, and with consecutive IDs and seqs. The node responds to
them individually or all at once.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from tremula.client.connection.call import ClientCall
from tremula.events.event import array_header
from tremula.limits.keys import SERIES_BYTES_MAX, SERIES_CALLS_MAX
from tremula.protocol import SERIES

_pack: Callable[[Any], bytes] = msgpack.Packer(autoreset=True).pack
_HEADER_BYTES = 5  # of an array


class UnsentSeries:
    """Unsent requests, starting with the ID `first_id`."""

    __slots__ = (
        "_bytes_left", "_client_id", "_first_id", "_first_seq", "_name", "_next_seq", "_packed",
        "_timeout_ms", "_trace",
    )  # fmt: skip

    def __init__(
        self,
        first_id: int,
        call: ClientCall,
        timeout_ms: int,
        packed: bytes,
        trace: list[Any] | None = None,
    ) -> None:
        self._first_id = first_id
        self._name = call.name
        self._client_id = call.client_id
        self._first_seq = call.seq
        self._next_seq = call.seq + 1
        self._timeout_ms = timeout_ms
        self._trace = trace
        self._packed = [packed]  # the arguments of each
        self._bytes_left = SERIES_BYTES_MAX - _HEADER_BYTES - len(packed)
        if trace is not None:
            self._bytes_left -= len(_pack(trace))

    @property
    def is_full(self) -> bool:
        """Whether nothing can be added."""
        return self._bytes_left <= 0

    def add(
        self, call: ClientCall, timeout_ms: int, packed: bytes, trace: list[Any] | None = None
    ) -> bool:
        """Append a request with its packed arguments.

        Return False if it does not fit the series.
        """
        if (
            call.seq != self._next_seq
            or call.name != self._name
            or call.client_id != self._client_id
            or timeout_ms != self._timeout_ms
            or trace != self._trace
            or len(packed) > self._bytes_left
            or len(self._packed) >= SERIES_CALLS_MAX
        ):
            return False
        self._next_seq += 1
        self._bytes_left -= len(packed)
        self._packed.append(packed)
        return True

    def encode(self) -> bytes:
        """Encode the series as one request."""
        packed = self._packed
        meta = self._client_id, self._first_seq, self._timeout_ms, *(self._trace or ())
        if len(packed) == 1:
            request = (
                array_header(4),
                _pack(self._first_id),
                _pack(self._name),
                *packed,
                _pack(meta),
            )
            return b"".join(request)
        calls = array_header(len(packed)) + b"".join(packed)
        return _pack((self._first_id, SERIES, (self._name, calls), meta))
