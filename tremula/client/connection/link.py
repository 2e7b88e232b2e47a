"""One client connection, which multiplexes requests and subscriptions. Hot path.

A single request is sent at once. Requests made in one scheduler pass share one write: those made
while a received chunk is processed go out after it, and others when the driver calls `flush`.

This module does no I/O, does not retry, and knows nothing about endpoints.

A request is [id, name, args, meta], where meta is [client_id, seq, timeout_ms, *trace]. A response
is [id, status, value]. The id leads to a call in `pending`, which gets one response, or to a
*sink*, which gets those of a stream. Consecutive writes of one kind share an envelope, as a
*series*.
"""

from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

import msgpack

from tremula import protocol
from tremula.client.connection.call import ClientCall
from tremula.client.connection.series import UnsentSeries
from tremula.errors import LimitExceeded, Malformed
from tremula.events.ancestry import ClusterId
from tremula.limits.keys import SERIES_BYTES_MAX
from tremula.protocol import (
    BOOKMARK,
    CHANGE,
    ERROR,
    EVENTS,
    NO_REQUEST,
    OK,
    REQUEST_ITEMS_MAX,
    RESULTS,
    ProtocolViolation,
    Reader,
)
from tremula.runtime.tasks.causes import CausedTrace

LARGE_BYTES = SERIES_BYTES_MAX
"""Requests above this size count against the byte limit.

A thousand smaller ones may be in flight.
"""
_FINAL = (OK, ERROR)
_NO_TRACE: Final = [None] * 4
_ENVELOPE_VALUES = 12  # at most, in [id, name, args, meta] and in meta

_pack: Callable[[Any], bytes] = msgpack.Packer(autoreset=True).pack
# Errors for arguments that msgpack cannot encode, such as an integer above 64 bits or a string with
# a lone surrogate.
_UNPACKABLE = (TypeError, ValueError, OverflowError)


class Sink(Protocol):
    """The receiver of a subscription's responses."""

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Receive events in wire format."""

    def take_bookmark(self, revision: int) -> None:
        """Record that everything up to this revision was delivered."""

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Handle that a partition was assigned, must be released, or was lost (groups only)."""

    def take_end(self, error: list[Any] | None) -> None:
        """Handle the end of the stream."""


class Owner(Protocol):
    """The receiver of call results."""

    def on_result(self, call: ClientCall, value: Any) -> None:
        """Handle a result."""

    def on_error(self, call: ClientCall, error: list[Any]) -> None:
        """Handle an error response."""


class Wire(Protocol):
    """The sending side of a connection, which the driver provides."""

    @property
    def closed(self) -> bool:
        """True once nothing can be sent or received any more."""

    @property
    def close_reason(self) -> str | None:
        """Why it was closed; None while it is open."""

    def send_nowait(self, data: bytes) -> None:
        """Send without waiting."""

    def close(self, reason: str = "closed") -> None:
        """Close immediately. The driver then reports that the link is lost."""


class Link:
    """An established session with its calls in flight and its subscriptions."""

    def __init__(self, session: Wire, node_info: dict[str, Any], owner: Owner, now: float) -> None:
        self.session = session
        self.node_info = node_info
        cluster_id, ancestors = node_info.get("cluster_id"), node_info.get("ancestors") or ()
        self.cluster_id = None if cluster_id is None else ClusterId.of(cluster_id, ancestors)
        self.pending: dict[int, ClientCall] = {}
        self.sinks: dict[int, Sink] = {}
        self.received_at = now  # also the start of the current wait for a response
        self.written_at = -inf  # when a mutation last succeeded
        self.refusing_since: float | None = None  # start of a run of temporary errors
        self.slow_until = -inf  # until then, attempts get a longer timeout
        self.on_slow: Callable[[Link], None] = lambda link: None  # the node says that it is slow
        self.pinged = False
        self.received_bytes = 0
        self._undelivered_at_ping = 0
        self.request_bytes_max = int(node_info.get("request_bytes_max", 0)) or 2**31
        self._values_max = int(node_info.get("request_values_max", 0)) or 2**31
        self.large_bytes = 0  # of large requests in flight
        self._large: dict[int, int] = {}  # their sizes by request ID
        self._owner = owner
        self._reader = Reader(protocol.RESPONSE_BYTES_MAX)
        self._next_id = 1
        self._unsent: list[bytes] = []
        self._series: UnsentSeries | None = None  # is sent after `_unsent`
        # requests that the node accepts in a series
        self._in_series = frozenset(node_info.get("series") or ())
        self.corked = False  # a received chunk is being processed, so sends wait
        self._is_sequential = False  # the last chunk ended one call, and nothing was sent since
        self.flush_soon: Callable[[], object] | None = lambda: None
        """Asks the driver to call `flush` when its other callers have had their turn.

        None if the driver decides on every write itself.
        """

    @property
    def is_active(self) -> bool:
        """Whether any response is expected."""
        return bool(self.pending or self.sinks or self.pinged)

    def send(self, call: ClientCall, timeout_ms: int) -> None:
        """Send a call with the given timeout. Hot path.

        Raises Malformed for arguments that cannot be encoded, and LimitExceeded for more bytes or
        items than the node accepts. Nothing is sent in either case.
        """
        request_id = self._next_id
        is_first = not self._unsent and self._series is None
        try:
            trace = call.trace
            if isinstance(trace, CausedTrace):
                trace = trace.for_node(self.node_info)
            is_untraced = trace is None or trace[:4] == _NO_TRACE  # a job has only a source
            if call.name in self._in_series and call.client_id and is_untraced:
                self._send_in_series(request_id, call, timeout_ms, trace)
            else:
                meta = [call.client_id, call.seq, timeout_ms, *(trace or ())]
                data = _pack((request_id, call.name, call.args, meta))
                self._check_size(data, call.args)
                self._close_series()
                self._unsent.append(data)
                self._count(request_id, len(data))
        except _UNPACKABLE as error:
            raise _malformed(error) from error
        self._next_id = request_id + 1
        self.pending[request_id] = call
        if not self.corked:
            self._schedule_flush(is_first)

    def _send_in_series(
        self, request_id: int, call: ClientCall, timeout_ms: int, trace: list[Any] | None
    ) -> None:
        packed = _pack(call.args)
        if self._series is not None and self._series.add(call, timeout_ms, packed, trace):
            return
        series = UnsentSeries(request_id, call, timeout_ms, packed, trace)
        if series.is_full:  # it may be too large for the node
            self._check_size(series.encode(), call.args)
            self._count(request_id, len(packed))
        self._close_series()
        self._series = series

    def _check_size(self, data: bytes, args: list[Any]) -> None:
        """Refuse a request that the node could not decode. It would close the connection, and the
        retries would fail the other calls on it too."""
        if len(data) > self.request_bytes_max:
            raise LimitExceeded("request_bytes_max", len(data), self.request_bytes_max)
        if len(data) <= REQUEST_ITEMS_MAX:  # an item takes at least one byte
            return
        from tremula.values.containers import containers_by_depth  # few programs need it

        values = _ENVELOPE_VALUES
        for level in containers_by_depth(args):
            if (items := max(map(len, level))) > REQUEST_ITEMS_MAX:
                raise LimitExceeded("request_items_max", items, REQUEST_ITEMS_MAX)
            values += sum(map(len, level))
            if values > self._values_max:
                raise LimitExceeded("request_values_max", values, self._values_max)

    def _count(self, request_id: int, size: int) -> None:
        if size > LARGE_BYTES:
            self._large[request_id] = size
            self.large_bytes += size

    def _close_series(self) -> None:
        if self._series is not None:
            self._unsent.append(self._series.encode())
            self._series = None

    def ping(self) -> None:
        """Send a ping."""
        self.pinged = True
        self._undelivered_at_ping = self._undelivered_bytes()
        self._queue(_pack((self._allocate_id(), "ping", (), None)))

    @property
    def has_upload_advanced(self) -> bool:
        """Whether the peer has accepted more of a large request since the last ping."""
        return self.large_bytes > 0 and self._undelivered_bytes() < self._undelivered_at_ping

    def _undelivered_bytes(self) -> int:
        measure = getattr(self.session, "undelivered_bytes", None)  # only real sockets have it
        return measure() if measure is not None and self.large_bytes else 0

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request at once and ignore its response. Used just before the link closes."""
        self._queue(_pack((self._allocate_id(), name, args, None)))
        self.flush()

    def open_sink(self, sink: Sink, args: list[Any], name: str = "subscribe") -> int:
        """Start a stream, and return its ID for `grant` and `close_sink`.

        If the request cannot be sent, the stream ends at once.
        """
        request_id = self._allocate_id()
        try:
            data = _pack((request_id, name, args, None))
            self._check_size(data, args)
        except _UNPACKABLE as error:
            sink.take_end(_malformed(error).to_wire())
            return request_id
        except LimitExceeded as error:
            sink.take_end(error.to_wire())
            return request_id
        self.sinks[request_id] = sink
        self._queue(data)
        return request_id

    def grant(self, request_id: int, credits: int) -> None:
        """Let the node send more events of a subscription."""
        if request_id in self.sinks:
            self._queue(_pack((NO_REQUEST, "credit", (request_id, credits), None)))

    def send_to_stream(self, request_id: int, name: str, value: object) -> None:
        """Send a request without a response, unless the stream has ended. Raises LimitExceeded."""
        if request_id in self.sinks:
            args = [request_id, value]
            data = _pack((NO_REQUEST, name, args, None))
            self._check_size(data, args)
            self._queue(data)

    def close_sink(self, request_id: int) -> None:
        """End a subscription; nothing more reaches its sink."""
        if self.sinks.pop(request_id, None) is not None:
            self.cancel(request_id)

    def cancel(self, request_id: int) -> None:
        """Tell the node to end a stream or a long read."""
        self._queue(_pack((NO_REQUEST, "cancel", (request_id,), None)))

    def feed(self, chunk: bytes, now: float) -> None:
        """Dispatch the responses that a received chunk completes."""
        pending, large, on_result = self.pending, self._large, self._owner.on_result
        self.received_at = now
        self.received_bytes += len(chunk)
        self.pinged = False
        self.corked, waiting = True, len(pending)
        try:
            self._reader.feed(chunk)
            # Every complete value ended in this chunk, so its length bounds their number.
            for response in self._reader.take(len(chunk)):
                try:
                    request_id, status, value = response
                except TypeError, ValueError:
                    error = Malformed("a response is [id, status, value]")
                    raise ProtocolViolation(error) from None
                if large:
                    self.forget(request_id)
                if status == RESULTS:
                    self.written_at = now
                    self._dispatch_results(request_id, value)
                    continue
                call = pending.pop(request_id, None) if status == OK else None
                if call is not None:
                    if call.seq:
                        self.written_at = now
                    on_result(call, value)
                else:
                    self._dispatch(request_id, status, value)
        except ProtocolViolation as violation:
            self.session.close(f"protocol violation of the node: {violation.error}")
        finally:
            self.corked = False
        self._is_sequential = len(pending) == waiting - 1
        self.flush()

    def forget(self, request_id: Any) -> None:
        """Stop counting the bytes of a request that has finished or timed out."""
        self.large_bytes -= self._large.pop(request_id, 0)

    def _dispatch_results(self, first_id: int, results: list[Any]) -> None:
        """Dispatch the results of a series. Hot path."""
        if type(results) is not list:
            raise ProtocolViolation(Malformed("the results of a series are an array"))
        take, on_result = self.pending.pop, self._owner.on_result
        for request_id, result in enumerate(results, first_id):
            call = take(request_id, None)
            if call is not None:
                on_result(call, result)

    def _dispatch(self, request_id: Any, status: Any, value: Any) -> None:
        """Dispatch any response other than a call result."""
        if status in _FINAL:
            call = self.pending.pop(request_id, None)
            if call is not None:
                self._owner.on_error(call, value)
                return
            sink = self.sinks.pop(request_id, None)
            if sink is not None:
                sink.take_end(value if status == ERROR else None)
            elif request_id == NO_REQUEST:
                self.session.close(f"the node closed the connection: {value}")
            # Otherwise it is a ping, or a call that has timed out.
            return
        sink = self.sinks.get(request_id)
        if sink is not None and status == EVENTS:
            sink.take_events(*value)
        elif sink is not None and status == BOOKMARK:
            sink.take_bookmark(value)
        elif sink is not None and status == CHANGE:
            sink.take_change(*value)
        elif status == protocol.SLOW:
            self.on_slow(self)

    def _allocate_id(self) -> int:
        self._close_series()  # the IDs in a series must be consecutive
        request_id = self._next_id
        self._next_id = request_id + 1
        return request_id

    def _queue(self, data: bytes) -> None:
        is_first = not self._unsent and self._series is None
        self._unsent.append(data)
        if not self.corked:
            self._schedule_flush(is_first)

    def _schedule_flush(self, is_first: bool) -> None:
        """Make sure that queued data is sent in this scheduler pass."""
        if self.flush_soon is None:
            return
        if len(self.pending) <= 1 or self._is_sequential:  # the others may be long polls
            self._is_sequential = False
            self.flush()  # a single request gains nothing from batching
        elif is_first:
            self.flush_soon()

    def flush(self) -> None:
        """Send all queued data."""
        self._close_series()
        unsent = self._unsent
        if unsent:
            self.session.send_nowait(b"".join(unsent))
            unsent.clear()


def _malformed(error: Exception) -> Malformed:
    return Malformed(f"an argument cannot be sent: {error}")
