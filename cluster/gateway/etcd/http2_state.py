"""The protocol state of one HTTP/2 connection, for http2.py, which does the I/O.

`StateMachine` extends the connection class of the library jh2 in two ways:

- *Shortcuts* handle the frames of an ordinary gRPC call faster than jh2, and change its state as it
  would: `open_stream`, `end_request`, `widen_window` and `send_response`. A shortcut declines
  anything unusual, and the caller then uses jh2's own methods.
- The `_receive_` methods and `_FrameBuffer` correct jh2 where it departs from RFC 9113, to which
  the section numbers refer.

Only this module uses jh2's private names.
"""

import struct
from functools import cached_property
from typing import Any, Final

from jh2.config import H2Configuration
from jh2.connection import ConnectionInputs, H2Connection, HPACKError, OversizedHeaderListError
from jh2.errors import ErrorCodes
from jh2.events import StreamReset
from jh2.exceptions import DenialOfServiceError, InvalidBodyLengthError, ProtocolError
from jh2.frame_buffer import FrameBuffer
from jh2.hpack import Encoder, NeverIndexedHeaderTuple
from jh2.hyperframe.exceptions import HyperframeError
from jh2.hyperframe.frame import (
    AltSvcFrame,
    GoAwayFrame,
    HeadersFrame,
    PriorityFrame,
    RstStreamFrame,
    SettingsFrame,
    WindowUpdateFrame,
)
from jh2.settings import SettingCodes
from jh2.stream import H2Stream, H2StreamStateMachine, StreamClosedBy, StreamInputs
from jh2.windows import WindowManager

from cluster.core.config.gateway_limits import MIB
from cluster.gateway.etcd.http2_headers import Fields

CONNECTION_CALLS_MAX: Final = 4_096
"""Calls and streams on one connection. A gRPC client waits for a free slot."""
WINDOW_BYTES: Final = 1 * MIB
"""Data of one connection that its calls have not consumed yet. One call may use half of it."""
DECODED_HEADS_FACTOR: Final = 8
"""Headers of up to this many times their limit are decoded, so that the connection stays usable."""
GRPC_HEADERS: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
GRPC_OK: Final = [(b"grpc-status", b"0")]
_STREAM_WINDOW_BYTES: Final = WINDOW_BYTES // 2
_INITIAL_WINDOW_BYTES: Final = 65_535
_INITIAL_TABLE_BYTES: Final = 4_096
_KNOWN_SETTINGS: Final = frozenset(SettingCodes)
# The header of a frame: `length << 8 | type`, the flags, and the stream id.
FRAME: Final = struct.Struct(">IBI")
_UNRESERVED_BITS: Final = 2**31 - 1
DATA, HEADERS, WINDOW_UPDATE = 0, 1, 8  # types of frames
END_STREAM, END_HEADERS = 1, 4  # flags
_HEADERS_BLOCK, _OK_BLOCK = (
    Encoder().encode([NeverIndexedHeaderTuple(*each) for each in headers], huffman=False)
    for headers in (GRPC_HEADERS, GRPC_OK)
)
"""These do not use HPACK's dynamic table, so they are valid on every connection."""


class _FrameBuffer(FrameBuffer):  # type: ignore[misc]
    _data_offset: int

    def __next__(self) -> Any:
        """Return the next frame, even some that jh2 wrongly treats as fatal. Hot path."""
        try:
            return super().__next__()
        except ProtocolError as error:
            if self._headers_buffer or not isinstance(error.__context__, HyperframeError):
                raise
            first, _, stream_id = FRAME.unpack_from(self._data, self._data_offset)
            (size, kind), start = divmod(first, 256), self._data_offset + FRAME.size
            self._data_offset = end = start + size
            if kind == WindowUpdateFrame.type and size == 4:  # zero, or with the reserved bit
                increment = int.from_bytes(self._data[start:end]) & _UNRESERVED_BITS
                return WindowUpdateFrame(stream_id & _UNRESERVED_BITS, increment)
            if kind == AltSvcFrame.type:  # an extension that servers ignore
                return AltSvcFrame(0)
            if kind == SettingsFrame.type and not stream_id:  # such as an ACK with a payload
                error.error_code = ErrorCodes.FRAME_SIZE_ERROR
            raise


class _LazyStream(H2Stream):  # type: ignore[misc]
    """A stream whose headers have arrived. Its parts are built when jh2 first needs them."""

    request_method = _authority = None
    _expected_content_length: int | None = None
    _actual_content_length = 0
    is_built = False
    is_ended = False  # by a shortcut

    def __init__(self, stream_id: int, connection: StateMachine) -> None:
        self.stream_id = stream_id
        self.config = connection.config
        self.outbound_flow_control_window = connection.initial_send_window
        self.max_outbound_frame_size = connection.max_outbound_frame_size

    @cached_property
    def state_machine(self) -> Any:
        self.is_built = True
        machine = H2StreamStateMachine(self.stream_id)
        machine.process_input(StreamInputs.RECV_HEADERS)
        if self.is_ended:
            machine.process_input(StreamInputs.RECV_END_STREAM)
        return machine

    @cached_property
    def _inbound_window_manager(self) -> Any:
        return WindowManager(_STREAM_WINDOW_BYTES)


class StateMachine(H2Connection):  # type: ignore[misc]
    """jh2's connection, without a cost per call that grows with the number of open streams."""

    # How many closed streams jh2 remembers. Its default would take megabytes.
    MAX_CLOSED_STREAMS = CONNECTION_CALLS_MAX
    highest_inbound_stream_id: int
    initial_send_window = _INITIAL_WINDOW_BYTES  # of a stream
    _count_again_at = 0
    _announced_table_bytes: int | None = None  # of the HPACK table, at the last ordinary response
    _is_greeted = False  # the client has sent its first SETTINGS
    _last_stream_id: int | None = None  # in the first GOAWAY; later ones must not raise it

    def __init__(self, head_bytes_max: int) -> None:
        # http2_headers.py validates the requests, and the responses have fixed header names.
        super().__init__(
            H2Configuration(
                client_side=False, validate_inbound_headers=False, normalize_inbound_headers=False,
                validate_outbound_headers=False, normalize_outbound_headers=False,
            )
        )  # fmt: skip
        self.local_settings.update({
            SettingCodes.MAX_CONCURRENT_STREAMS: CONNECTION_CALLS_MAX,
            SettingCodes.INITIAL_WINDOW_SIZE: _STREAM_WINDOW_BYTES,
            SettingCodes.MAX_HEADER_LIST_SIZE: head_bytes_max,
        })  # fmt: skip
        self.local_settings.acknowledge()  # so that the first SETTINGS frame has them
        self.remote_settings.update({  # jh2 assumes a browser's settings, not the RFC's defaults
            SettingCodes.INITIAL_WINDOW_SIZE: _INITIAL_WINDOW_BYTES,
            SettingCodes.HEADER_TABLE_SIZE: _INITIAL_TABLE_BYTES,
        })  # fmt: skip
        self.remote_settings.acknowledge()
        self.decoder.max_header_list_size = DECODED_HEADS_FACTOR * head_bytes_max
        self.incoming_buffer = _FrameBuffer(server=True)
        self.initiate_connection()
        self.increment_flow_control_window(WINDOW_BYTES - _INITIAL_WINDOW_BYTES)

    @property
    def open_inbound_streams(self) -> int:
        """Return 0, so that jh2 does not count all streams whenever one opens.

        http2.py enforces the limit on streams.
        """
        self._forget_closed_streams()
        return 0

    @property
    def allows_shortcuts(self) -> bool:
        """False while the next frame must be SETTINGS or CONTINUATION."""
        return self._is_greeted and not self.incoming_buffer._headers_buffer

    def open_stream(self, stream_id: int, block: bytes) -> Fields | None:
        """Take a HEADERS frame that has only END_HEADERS set, or return None. Hot path."""
        if not (self.highest_inbound_stream_id < stream_id <= _UNRESERVED_BITS and stream_id % 2):
            return None
        try:
            fields: Fields = self.decoder.decode(block, raw=True)
        except OversizedHeaderListError:
            self.go_away(ErrorCodes.ENHANCE_YOUR_CALM)
            raise
        except BaseException as error:  # a panic of the compiled decoder is no Exception
            self.go_away(ErrorCodes.COMPRESSION_ERROR)
            raise ProtocolError("invalid header block") from error
        if not self.highest_inbound_stream_id:
            self.state_machine.process_input(ConnectionInputs.RECV_HEADERS)
        self._forget_closed_streams()
        self.highest_inbound_stream_id = stream_id
        self.streams[stream_id] = _LazyStream(stream_id, self)
        return fields

    def expect_length(self, stream_id: int, size: int) -> None:
        """Have jh2 compare a request's data with its Content-Length."""
        self.streams[stream_id]._expected_content_length = size

    def end_request(self, stream_id: int, size: int) -> bool:
        """Take a DATA frame that has only END_STREAM set, or return False. Hot path."""
        stream = self.streams.get(stream_id)
        if type(stream) is not _LazyStream or stream.is_built or stream.is_ended:
            return False
        window = self._inbound_flow_control_window_manager
        if size > window.current_window_size or stream._expected_content_length is not None:
            return False
        window.current_window_size -= size
        stream.is_ended = True
        return True

    def widen_window(self, stream_id: int, payload: bytes) -> bool:
        """Take a WINDOW_UPDATE for a stream that has sent nothing, or return False. Hot path."""
        stream = self.streams.get(stream_id)
        if type(stream) is not _LazyStream or stream.is_built or len(payload) != 4:
            return False
        increment = int.from_bytes(payload)
        if not 0 < increment <= _UNRESERVED_BITS - stream.outbound_flow_control_window:
            return False
        stream.outbound_flow_control_window += increment
        return True

    def send_response(self, stream_id: int, data: bytes) -> bool:
        """Respond to a complete request with constant headers and trailers, and close its stream.

        This is many times faster than `send_headers` and `send_data`. Return False if they must
        be used: the data needs several frames or a larger window, or the HPACK table was resized.
        """
        size, table_bytes = len(data), self.encoder.header_table_size
        if table_bytes != self._announced_table_bytes:
            self._announced_table_bytes = table_bytes
            return False
        if size > min(self.local_flow_control_window(stream_id), self.max_outbound_frame_size):
            return False
        self.outbound_flow_control_window -= size
        del self.streams[stream_id]
        self._closed_streams[stream_id] = StreamClosedBy.SEND_END_STREAM
        pack, last = FRAME.pack, END_HEADERS | END_STREAM
        self._data_to_send += b"".join((
            pack(len(_HEADERS_BLOCK) << 8 | HEADERS, END_HEADERS, stream_id), _HEADERS_BLOCK,
            pack(size << 8 | DATA, 0, stream_id), data,
            pack(len(_OK_BLOCK) << 8 | HEADERS, last, stream_id), _OK_BLOCK,
        ))  # fmt: skip
        return True

    def go_away(self, code: int = ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY. Unlike `close_connection`, this lets the open streams finish."""
        if self._last_stream_id is None:
            self._last_stream_id = self.highest_inbound_stream_id
        self._prepare_for_sending([GoAwayFrame(0, self._last_stream_id, code)])

    _terminate_connection = go_away

    def _forget_closed_streams(self) -> None:
        """Have jh2 drop its closed streams, which it does when it counts the open ones.

        That visits all streams, so it is done only when their number has doubled.
        """
        if len(self.streams) >= self._count_again_at:
            self._count_again_at = 2 * super().open_inbound_streams + 64

    def _receive_frame(self, frame: Any) -> Any:
        """Let jh2 handle a frame. If an error concerns one stream, reset only that. Hot path."""
        if not self._is_greeted and (type(frame) is not SettingsFrame or "ACK" in frame.flags):
            raise ProtocolError("the first frame must be SETTINGS")
        if type(frame) is HeadersFrame and len(frame.data) > self.decoder.max_header_list_size:
            raise DenialOfServiceError("oversized headers")  # jh2 does not count empty fields
        highest = self.highest_inbound_stream_id
        try:
            return super()._receive_frame(frame)
        except InvalidBodyLengthError:
            if frame.flow_controlled_length:
                self.increment_flow_control_window(frame.flow_controlled_length)
        except ProtocolError as error:
            if isinstance(error.__context__, HPACKError):
                error.error_code = ErrorCodes.COMPRESSION_ERROR
            is_new_request = self.highest_inbound_stream_id > highest
            if not (is_new_request or self._concerns_one_stream(frame, error)):
                raise
        del self.streams[frame.stream_id]
        self._closed_streams[frame.stream_id] = StreamClosedBy.SEND_RST_STREAM
        self._prepare_for_sending([RstStreamFrame(frame.stream_id, ErrorCodes.PROTOCOL_ERROR)])
        event = StreamReset()
        event.stream_id = frame.stream_id
        return [event]

    def _concerns_one_stream(self, frame: Any, error: Exception) -> bool:
        """Recognize trailers without END_STREAM, a self-dependency, and a window update of 0."""
        return (
            type(frame) in (HeadersFrame, PriorityFrame, WindowUpdateFrame)
            and frame.stream_id in self.streams
            and type(error) is ProtocolError
            and error.__context__ is None  # not from HPACK, whose table all streams share
        )

    def _receive_settings_frame(self, frame: Any) -> Any:
        """Ignore unknown settings, of which jh2 would store tens of megabytes."""
        self._is_greeted = True
        frame.settings = {k: v for k, v in frame.settings.items() if k in _KNOWN_SETTINGS}
        result = super()._receive_settings_frame(frame)
        self.initial_send_window = self.remote_settings.initial_window_size
        return result

    def _receive_goaway_frame(self, frame: Any) -> Any:
        """Without an error, GOAWAY ends none of the client's calls (section 6.8)."""
        return super()._receive_goaway_frame(frame) if frame.error_code else ([], [])

    def _receive_window_update_frame(self, frame: Any) -> Any:
        frames, found = super()._receive_window_update_frame(frame)
        if found and not frame.window_increment:  # a closed stream has no event
            raise ProtocolError("WINDOW_UPDATE without an increment")
        return frames, found

    def _receive_priority_frame(self, frame: Any) -> Any:
        """Ignore the priority of an idle stream, which must not be reset (section 6.4)."""
        is_known = frame.stream_id in self.streams
        return super()._receive_priority_frame(frame) if is_known else ([], [])

    def _receive_naked_continuation(self, frame: Any) -> Any:
        """This is a connection error even on a stream that was reset (section 6.10)."""
        raise ProtocolError("CONTINUATION without HEADERS")

    def _receive_rst_stream_frame(self, frame: Any) -> Any:
        if frame.stream_id > self.highest_inbound_stream_id:
            raise ProtocolError("RST_STREAM on an idle stream")
        return super()._receive_rst_stream_frame(frame)

    def _handle_data_on_closed_stream(self, found: Any, error: Any, frame: Any) -> Any:
        """Do not reset a stream again for data that was already on its way (section 5.1)."""
        frames, found = super()._handle_data_on_closed_stream(found, error, frame)
        if not found and self._stream_closed_by(frame.stream_id) is StreamClosedBy.SEND_RST_STREAM:
            frames = [each for each in frames if type(each) is not RstStreamFrame]
        return frames, found
