"""The server side of an HTTP/2 connection, on jh2's state machine (docs/adr/0051).

http2_state.py validates the frames. This module does the I/O and the flow control, and bounds what
one client can make the process hold or do:

- A call counts until its task ends, even if the client resets it (CVE-2023-44487).
- Input is parsed in turns, and not at all while the client does not read the output.
- The receive window reopens only for data that a call has consumed.

The frames of an ordinary unary call take a *shortcut* (`_take_shortcut`). All others go through
jh2, whose events reach `_handle`.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from http import HTTPStatus
from time import monotonic
from typing import Any, Final

from jh2 import events
from jh2.errors import ErrorCodes
from jh2.exceptions import FrameTooLargeError, H2Error
from starlette.types import Message

from cluster.core.config.gateway_limits import GatewayLimits
from cluster.gateway.etcd.http2_headers import Fields, Headers, are_trailers_valid, parse_request
from cluster.gateway.etcd.http2_state import (
    CONNECTION_CALLS_MAX,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME,
    HEADERS,
    WINDOW_UPDATE,
    StateMachine,
)
from cluster.gateway.listener.framing import LINGER_S

TURN_BYTES: Final = 1_024
"""Input that one connection parses before other work runs: up to some 20 calls, which the node
serves while the next ones are parsed. A turn ends with a whole frame."""
_BUFFER_BYTES: Final = 64 * 1024  # of input before reading pauses, and of output before a write
_PREFACE_BYTES: Final = 24


class Stream:
    """One call. Its methods raise ConnectionResetError once the client has abandoned it."""

    __slots__ = (
        "_connection",
        "_waiter",
        "arrived_at",
        "chunks",
        "id",
        "is_ended",
        "is_reset",
        "on_reset",
    )

    def __init__(self, connection: Http2Connection, stream_id: int) -> None:
        self._connection = connection
        self._waiter: asyncio.Future[None] | None = None
        self.id = stream_id
        self.arrived_at = connection.received_at  # the call may have arrived earlier
        self.chunks = bytearray()  # received, and not yet consumed
        self.is_ended = False  # the client has sent everything
        self.is_reset = False
        self.on_reset: Callable[[], None] | None = None

    async def receive(self) -> tuple[bytes, bool]:
        """Return the next data, and whether more may follow. Hot path."""
        while not (self.chunks or self.is_ended or self.is_reset):
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        if self.is_reset:
            raise ConnectionResetError
        data = bytes(self.chunks)
        self.chunks.clear()
        self._connection.reopen_window(self, len(data))
        return data, not self.is_ended

    def send_headers(self, headers: Headers, *, is_last: bool = False) -> None:
        """Send the headers of the response, or its trailers."""
        if self.is_reset:
            raise ConnectionResetError
        self._connection.h2.send_headers(self.id, headers, is_last)
        if is_last:
            self._finish()
        self._connection.flush_soon()

    async def send(self, data: bytes) -> None:
        """Send data, waiting while the client does not read. Hot path."""
        connection, h2, start = self._connection, self._connection.h2, 0
        while start < len(data):
            if self.is_reset:
                raise ConnectionResetError
            size = min(h2.local_flow_control_window(self.id), h2.max_outbound_frame_size)
            if size <= 0 or connection.is_paused:
                await connection.may_send.wait()
                continue
            piece = data[start : start + size]
            h2.send_data(self.id, piece)
            start += size
            connection.flush_soon(len(piece))

    async def send_event(self, event: Message) -> None:
        """Send a part of an ordinary HTTP response, like ASGI's `send`."""
        if event["type"] == "http.response.start":
            if event["status"] != HTTPStatus.OK:
                await self._discard_input()
            return self.send_headers([(b":status", b"%d" % event["status"]), *event["headers"]])
        await self.send(event.get("body", b""))
        if self.is_reset:
            raise ConnectionResetError
        if not event.get("more_body"):
            self._connection.h2.end_stream(self.id)
            self._finish()
            self._connection.flush_soon()

    def respond_at_once(self, data: bytes) -> bool:
        """Send a whole successful response, unless it would have to wait. Hot path."""
        connection = self._connection
        if self.is_reset or connection.is_paused or not self.is_ended:
            return False
        is_sent = connection.h2.send_response(self.id, data)
        connection.flush_response(len(data))
        return is_sent

    def reset(self, code: int) -> None:
        """End the stream at once."""
        if not self.is_reset:
            with suppress(H2Error):  # it is closed already
                self._connection.h2.reset_stream(self.id, code)
            self._connection.flush_soon()
            self.abandon()

    def abandon(self) -> None:
        """Make the call's task stop using the stream."""
        self.is_reset = True
        self.wake()
        self._connection.wake_senders()
        if self.on_reset is not None:
            self.on_reset()

    def wake(self) -> None:
        """Wake the task that waits for data."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def _discard_input(self) -> None:
        """Let an upload end: curl 7 drops a response if the stream is reset while it sends."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                while not self.is_ended:
                    await self.receive()

    def _finish(self) -> None:
        if not self.is_ended:  # tell the client to stop sending
            self.reset(ErrorCodes.NO_ERROR)


class Http2Connection:
    """Runs `serve` in a task for each call. The methods are those of `asyncio.Protocol`."""

    def __init__(
        self,
        transport: asyncio.Transport,
        limits: GatewayLimits,
        serve: Callable[[Stream, dict[bytes, bytes]], Coroutine[Any, Any, None]],
    ) -> None:
        self.h2 = StateMachine(limits.head_bytes_max)
        self.is_paused = False  # the transport's buffer is full
        self.may_send = asyncio.Event()  # pulsed when a window opens, or the buffer drains
        self.received_at = 0.0  # when the newest input arrived
        self._transport = transport
        self._serve = serve
        self._head_bytes_max = limits.head_bytes_max
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, Stream] = {}
        self._tasks: dict[Stream, asyncio.Task[None]] = {}
        self._input = bytearray()
        self._is_parse_due = self._is_flush_due = self._is_stopping = False
        self._is_reading = True
        self._output_bytes = 0
        self._consumed_bytes = 0  # consumed input that the connection's window has not regained yet
        self._has_preface = False
        self._greeting_timer = self._loop.call_later(limits.head_ms_max / 1000, transport.abort)

    def data_received(self, data: bytes) -> None:
        self.received_at = monotonic()
        self._input += data
        if not self._is_parse_due:
            self._parse()
        if len(self._input) > _BUFFER_BYTES and self._is_reading:
            self._is_reading = False
            self._transport.pause_reading()

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False
        self.wake_senders()
        self._parse_soon()

    def connection_lost(self) -> None:
        self._greeting_timer.cancel()
        self._input.clear()
        for stream in self._streams.values():
            stream.abandon()

    def shutdown(self) -> None:
        """Refuse new calls, and close once the running ones have ended."""
        if not self._is_stopping:
            self._is_stopping = True
            self.h2.go_away()
            self.flush_soon()
        if not self._streams and not self._transport.is_closing():
            self._close()

    def reopen_window(self, stream: Stream | None, size: int) -> None:
        """Let the client send `size` more bytes. Hot path."""
        if size and stream is not None and not (stream.is_ended or stream.is_reset):
            with suppress(H2Error, KeyError):  # a later frame of this turn has closed it
                self.h2.increment_flow_control_window(size, stream.id)
            self.flush_soon()
        self._consumed_bytes += size
        if self._consumed_bytes >= _BUFFER_BYTES and not self._transport.is_closing():
            self.h2.increment_flow_control_window(self._consumed_bytes)
            self._consumed_bytes = 0
            self.flush_soon()

    def wake_senders(self) -> None:
        self.may_send.set()
        self.may_send.clear()

    def flush_soon(self, size: int = 0) -> None:
        """Write the output after the other tasks of this turn, or now if there is much of it."""
        self._output_bytes += size
        if self._output_bytes >= _BUFFER_BYTES:
            self._flush()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def flush_response(self, size: int) -> None:
        """Like `flush_soon`, but at once if no other call could share the write."""
        if len(self._streams) == 1:
            self._flush()
        else:
            self.flush_soon(size)

    def _flush(self) -> None:
        self._is_flush_due, self._output_bytes = False, 0
        if (data := self.h2.data_to_send()) and not self._transport.is_closing():
            self._transport.write(data)

    def _close(self) -> None:
        self._flush()
        self._transport.close()
        self.connection_lost()

    def _parse_soon(self) -> None:
        if not self._is_parse_due:
            self._is_parse_due = True
            self._loop.call_soon(self._parse)

    def _parse(self) -> None:
        """Parse for one turn. Hot path."""
        self._is_parse_due = False
        if self.is_paused or self._transport.is_closing():
            return
        try:
            parsed_bytes = self._parse_frames() if self._take_preface() else 0
        except Exception:  # not only H2Error: malformed input also trips jh2's assertions
            return self._close()  # GOAWAY with the reason is queued
        del self._input[:parsed_bytes]
        self.flush_soon()
        if parsed_bytes >= TURN_BYTES:
            self._parse_soon()
        elif not (self._is_reading or self._transport.is_closing()):
            self._is_reading = True
            self._transport.resume_reading()

    def _take_preface(self) -> bool:
        if not self._has_preface and len(self._input) >= _PREFACE_BYTES:
            self._has_preface = True
            self.h2.receive_data(self._input[:_PREFACE_BYTES])
            del self._input[:_PREFACE_BYTES]
        return self._has_preface

    def _parse_frames(self) -> int:
        """Handle the complete frames of one turn, and return their size. Hot path."""
        data, h2 = self._input, self.h2
        allows_shortcuts = h2.allows_shortcuts
        start = 0
        while start < TURN_BYTES and start + FRAME.size <= len(data):
            size_and_kind, flags, stream_id = FRAME.unpack_from(data, start)
            size = size_and_kind >> 8
            if size > h2.max_inbound_frame_size:  # jh2 would buffer up to 16 MiB first
                h2.go_away(ErrorCodes.FRAME_SIZE_ERROR)
                raise FrameTooLargeError
            end = start + FRAME.size + size
            if end > len(data):
                break
            payload = bytes(data[end - size : end])
            kind = size_and_kind & 0xFF
            if not (allows_shortcuts and self._take_shortcut(kind, flags, stream_id, payload)):
                for event in h2.receive_data(data[start:end]):
                    self._handle(event)
                allows_shortcuts = h2.allows_shortcuts
            start = end
        return start

    def _take_shortcut(self, kind: int, flags: int, stream_id: int, payload: bytes) -> bool:
        """Handle a frame of an ordinary unary call, or return False. Hot path."""
        if kind == HEADERS and flags == END_HEADERS:
            fields = self.h2.open_stream(stream_id, payload)
            if fields is not None:
                self._start_call(stream_id, fields, has_body=True)
            return fields is not None
        if kind == DATA and flags == END_STREAM:
            stream = self._streams.get(stream_id)
            if stream is None or not self.h2.end_request(stream_id, len(payload)):
                return False
            stream.chunks += payload
            stream.is_ended = True
            stream.wake()
            return True
        return kind == WINDOW_UPDATE and self.h2.widen_window(stream_id, payload)

    def _start_call(self, stream_id: int, fields: Fields, *, has_body: bool) -> None:
        """Validate the headers of a new stream, and start its task or reset it. Hot path."""
        stream = Stream(self, stream_id)
        if len(self._streams) >= CONNECTION_CALLS_MAX or self._is_stopping:
            return stream.reset(ErrorCodes.REFUSED_STREAM)  # clients retry these
        headers = parse_request(fields, self._head_bytes_max, has_body=has_body)
        if not isinstance(headers, dict):
            return stream.reset(headers)
        if b"content-length" in headers:
            self.h2.expect_length(stream_id, int(headers[b"content-length"]))
        self._streams[stream_id] = stream
        self._tasks[stream] = self._loop.create_task(self._run(stream, headers))

    def _handle(self, event: Any) -> None:
        kind = type(event)
        if kind is events.RequestReceived:
            self._start_call(event.stream_id, event.headers, has_body=not event.stream_ended)
        elif kind is events.DataReceived:
            self._take_data(event)
        elif kind is events.StreamEnded:
            if (known := self._streams.get(event.stream_id)) is not None:
                known.is_ended = True
                known.wake()
        elif kind is events.StreamReset:
            if (known := self._streams.get(event.stream_id)) is not None:
                known.abandon()
        elif kind is events.TrailersReceived:
            known = self._streams.get(event.stream_id)
            if known is not None and not are_trailers_valid(event.headers):
                known.reset(ErrorCodes.PROTOCOL_ERROR)
        elif kind is events.ConnectionTerminated:
            self._close()
        elif kind is events.WindowUpdated or kind is events.RemoteSettingsChanged:
            self._greeting_timer.cancel()
            self.wake_senders()

    def _take_data(self, event: Any) -> None:
        """Buffer a DATA frame for its call, and reopen the window for unused bytes. Hot path."""
        stream, unused = self._streams.get(event.stream_id), event.flow_controlled_length
        if stream is not None:
            stream.chunks += event.data
            stream.wake()
            unused -= len(event.data)  # padding
        if unused:
            self.reopen_window(stream, unused)

    async def _run(self, stream: Stream, headers: dict[bytes, bytes]) -> None:
        try:
            await self._serve(stream, headers)
        except ConnectionResetError, H2Error:
            stream.reset(ErrorCodes.INTERNAL_ERROR)  # after CANCEL, a watch would not resume
        finally:
            del self._streams[stream.id], self._tasks[stream]
            stream.is_reset, stream.on_reset = True, None
            self.reopen_window(stream, len(stream.chunks))
            if self._is_stopping:
                self.shutdown()
