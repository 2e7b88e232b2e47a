"""A series: requests that a client sends as one message, logged as one operation (ADR 0013).

For small requests, the overhead of sending and logging each alone exceeds the work itself. The
requests of a series have the same name and session, and consecutive ids and sequence numbers. This
module is on the hot path.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack

from cluster.core.machine.operations import EACH, UNPACK_ERRORS, pack
from tremula.errors import Malformed
from tremula.limits.keys import INTEGER_MAX, SERIES_BYTES_MAX, SERIES_CALLS_MAX
from tremula.protocol import SERIES_NAMES, decode_meta


class RequestSeries(NamedTuple):
    """Requests to be logged as one operation; `calls` has the arguments of each."""

    ids: range
    name: str
    calls: list[Any]
    client_id: int
    first_seq: int
    timeout_ms: int | None
    is_whole: bool = True  # not split by `parts`, so it may get a single response
    # `[correlation_id, causation_id, hops, traceparent, source]`, in which only the source (the
    # handler or job that sends the requests) may be set.
    trace: list[Any] | None = None

    @classmethod
    def of(cls, first_id: int, args: list[Any], raw_meta: Any) -> RequestSeries:
        """Decode the request `series [name, calls]`, or raise Malformed."""
        client_id, first_seq, timeout_ms, trace = decode_meta(raw_meta)
        if len(args) != 2 or args[0] not in SERIES_NAMES or args[1].__class__ is not bytes:
            raise Malformed(f"a series is [name, bin] of one of {', '.join(SERIES_NAMES)}")
        name, packed = args
        if not client_id or (trace is not None and any(trace[:4])):
            raise Malformed("a series belongs to a session, and has no trace")
        if len(packed) > SERIES_BYTES_MAX:
            raise Malformed(f"the arguments of a series have at most {SERIES_BYTES_MAX} bytes")
        try:
            calls = msgpack.unpackb(packed, strict_map_key=False, max_ext_len=0)
        except UNPACK_ERRORS as error:
            raise Malformed(f"the arguments of a series: {error}") from None
        if calls.__class__ is not list or set(map(type, calls)) != {list}:
            raise Malformed("the arguments of a series are an array of arrays")
        if len(calls) > SERIES_CALLS_MAX:
            raise Malformed(f"a series has at most {SERIES_CALLS_MAX} requests")
        if max(first_id, first_seq) + len(calls) > INTEGER_MAX:
            raise Malformed(f"the ids and numbers of a series must be below {INTEGER_MAX}")
        ids = range(first_id, first_id + len(calls))
        return cls(ids, name, calls, client_id, first_seq, timeout_ms, trace=trace)

    def parts(self, calls_max: int) -> Iterator[RequestSeries]:
        """Split the series into parts of at most `calls_max` requests."""
        if len(self.calls) <= calls_max:
            yield self
            return
        for first in range(0, len(self.calls), calls_max):
            part = slice(first, first + calls_max)
            yield self._replace(
                ids=self.ids[part],
                calls=self.calls[part],
                first_seq=self.first_seq + first,
                is_whole=False,
            )

    def operation(self, actor: str | None, meta: list[Any] | int | None = None) -> bytes:
        """Pack all requests as one operation."""
        return pack(self.client_id, self.first_seq, EACH, [self.name, self.calls], actor, meta)

    def requests(self) -> list[list[Any]]:
        """Return each request as the client would have sent it alone."""
        source = [] if self.trace is None else [*self.trace[:4], None, self.trace[4]]
        return [
            [request_id, self.name, call, [self.client_id, seq, self.timeout_ms, *source]]
            for seq, (request_id, call) in enumerate(
                zip(self.ids, self.calls, strict=True), self.first_seq
            )
        ]
