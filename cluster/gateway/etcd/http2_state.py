"""jh2's state machine, set up for gRPC. Only this module uses jh2's private names."""

from __future__ import annotations

import struct
from typing import Final

from jh2.config import H2Configuration
from jh2.connection import H2Connection
from jh2.hpack import Encoder, NeverIndexedHeaderTuple
from jh2.settings import SettingCodes
from jh2.stream import StreamClosedBy

from cluster.gateway.limits import MIB

Headers = list[tuple[bytes, bytes]]

CONNECTION_CALLS_MAX: Final = 4_096
"""Calls and streams on one connection. A gRPC client waits for a free slot."""
WINDOW_BYTES: Final = 1 * MIB
"""Data of one connection that its calls have not consumed yet. One call may use half of it."""
GRPC_HEADERS: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
GRPC_OK: Final = [(b"grpc-status", b"0")]
_INITIAL_WINDOW_BYTES: Final = 65_535
_FRAME: Final = struct.Struct(">IBI")  # the length with the type, the flags, and the stream
_DATA, _HEADERS, _END_STREAM, _END_HEADERS = 0, 1, 1, 4
_HEADERS_BLOCK, _OK_BLOCK = (
    Encoder().encode([NeverIndexedHeaderTuple(*each) for each in headers], huffman=False)
    for headers in (GRPC_HEADERS, GRPC_OK)
)
"""These do not use HPACK's dynamic table, so they are valid on every connection."""


class StateMachine(H2Connection):  # type: ignore[misc]
    """jh2's connection, without a cost per call that grows with the number of open streams."""

    MAX_CLOSED_STREAMS = CONNECTION_CALLS_MAX  # that are remembered; by default, megabytes of them
    _count_again_at = 0
    _announced_table_bytes = -1  # the size of the HPACK table at the last ordinary response

    def __init__(self, head_bytes_max: int) -> None:
        # The handlers look only at a few headers, and send only constant ones.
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
        self.decoder.max_header_list_size = head_bytes_max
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
