"""jh2's state machine, set up for gRPC, and corrected where it departs from RFC 9113.

Only this module uses jh2's private names.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from jh2.config import H2Configuration
from jh2.connection import H2Connection, HPACKError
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
from jh2.stream import StreamClosedBy

from cluster.core.config.gateway_limits import MIB

CONNECTION_CALLS_MAX: Final = 4_096
"""Calls and streams on one connection. A gRPC client waits for a free slot."""
WINDOW_BYTES: Final = 1 * MIB
"""Data of one connection that its calls have not consumed yet. One call may use half of it."""
DECODED_HEADS_FACTOR: Final = 8
"""Headers of up to this many times their limit are decoded, so that the connection stays usable."""
GRPC_HEADERS: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
GRPC_OK: Final = [(b"grpc-status", b"0")]
_INITIAL_WINDOW_BYTES: Final = 65_535
_INITIAL_TABLE_BYTES: Final = 4_096
_KNOWN_SETTINGS: Final = frozenset(SettingCodes)
_FRAME: Final = struct.Struct(">IBI")  # the length with the type, the flags, and the stream
_UNRESERVED_BITS: Final = 2**31 - 1
_DATA, _HEADERS, _END_STREAM, _END_HEADERS = 0, 1, 1, 4
_HEADERS_BLOCK, _OK_BLOCK = (
    Encoder().encode([NeverIndexedHeaderTuple(*each) for each in headers], huffman=False)
    for headers in (GRPC_HEADERS, GRPC_OK)
)
"""These do not use HPACK's dynamic table, so they are valid on every connection."""


class _FrameBuffer(FrameBuffer):  # type: ignore[misc]
    _data_offset: int

    def __next__(self) -> Any:
        """Also return frames that jh2 cannot parse, but that are no connection errors. Hot path."""
        try:
            return super().__next__()
        except ProtocolError as error:
            if self._headers_buffer or not isinstance(error.__context__, HyperframeError):
                raise
            first, _, stream_id = _FRAME.unpack_from(self._data, self._data_offset)
            (size, kind), start = divmod(first, 256), self._data_offset + _FRAME.size
            self._data_offset = end = start + size
            if kind == WindowUpdateFrame.type and size == 4:  # zero, or with the reserved bit
                increment = int.from_bytes(self._data[start:end]) & _UNRESERVED_BITS
                return WindowUpdateFrame(stream_id & _UNRESERVED_BITS, increment)
            if kind == AltSvcFrame.type:  # an extension that servers ignore
                return AltSvcFrame(0)
            if kind == SettingsFrame.type and not stream_id:  # such as an ACK with a payload
                error.error_code = ErrorCodes.FRAME_SIZE_ERROR
            raise


class StateMachine(H2Connection):  # type: ignore[misc]
    """jh2's connection, without a cost per call that grows with the number of open streams."""

    MAX_CLOSED_STREAMS = CONNECTION_CALLS_MAX  # that are remembered; by default, megabytes of them
    _count_again_at = 0
    _announced_table_bytes = -1  # the size of the HPACK table at the last ordinary response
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
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES // 2,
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
        """Have jh2 scan for closed streams only now and then. The caller enforces the limit."""
        if len(self.streams) >= self._count_again_at:
            self._count_again_at = 2 * super().open_inbound_streams + 64
        return 0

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
        pack, last = _FRAME.pack, _END_HEADERS | _END_STREAM
        self._data_to_send += b"".join((
            pack(len(_HEADERS_BLOCK) << 8 | _HEADERS, _END_HEADERS, stream_id), _HEADERS_BLOCK,
            pack(size << 8 | _DATA, 0, stream_id), data,
            pack(len(_OK_BLOCK) << 8 | _HEADERS, last, stream_id), _OK_BLOCK,
        ))  # fmt: skip
        return True

    def go_away(self, code: int = ErrorCodes.NO_ERROR) -> None:
        """Send GOAWAY. Unlike `close_connection`, this lets the open streams finish."""
        if self._last_stream_id is None:
            self._last_stream_id = self.highest_inbound_stream_id
        self._prepare_for_sending([GoAwayFrame(0, self._last_stream_id, code)])

    _terminate_connection = go_away

    def _receive_frame(self, frame: Any) -> Any:
        """Correct the scope and the code of errors. Hot path."""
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
        return super()._receive_settings_frame(frame)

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
