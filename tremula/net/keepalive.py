"""Detect an unresponsive host on a TCP connection, and retransmit lost packets quickly.

By default TCP retransmits after 200 ms with exponential backoff, so a leader would be silent for
longer than the election timeout. Between nodes it retransmits after a few milliseconds, and a
connection without acknowledgements is reported so that it can be reopened (docs/adr/0024). This
module never closes a connection itself.
"""

import socket
import struct
import sys
from contextlib import suppress
from typing import Final

POLL_INTERVAL_S: Final = 0.1
SILENT_POLLS: Final = 3
"""Consecutive polls without an ACK that count as silence. The round-trip time is added."""
PROBE_EVERY_S: Final = 1
PROBES: Final = 4
"""Unanswered keepalive probes that count as silence on an idle connection."""

_IS_LINUX: Final = sys.platform == "linux"  # elsewhere, the numbers and offsets below differ
# From <linux/tcp.h>; the socket module does not define them.
_TCP_THIN_LINEAR_TIMEOUTS: Final = 16
_TCP_RTO_MIN_US: Final = 45  # since Linux 6.15
_SOCKET_OPTIONS: Final = (
    ("TCP_CONGESTION", b"cubic"),  # with "bbr", a few lost packets slow a connection to a crawl
    (_TCP_THIN_LINEAR_TIMEOUTS, 1),
    (_TCP_RTO_MIN_US, 20_000),
    (_TCP_RTO_MIN_US, 10_000),  # rejected by kernels with a 10 ms tick
    ("TCP_KEEPIDLE", PROBE_EVERY_S),
    ("TCP_KEEPINTVL", PROBE_EVERY_S),
)
# struct tcp_info: probes, unacknowledged packets, acknowledged bytes, the shortest round trip in us
_INFO: Final = struct.Struct("=3xB20xI92xQ20xI")
# Since Linux 4.18, the number of delivered packets. It includes those behind a lost one, whose
# retransmission waits long in the queue of a slow link.
_DELIVERED: Final = slice(192, 196)


class SilenceDetector:
    """Monitors one connected socket. Call `is_silent` every `POLL_INTERVAL_S`."""

    __slots__ = ("_progress", "_silent_polls", "_socket")

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._progress = (0, b"")
        self._silent_polls = 0  # consecutive polls with unacknowledged data and no progress
        for option, value in _SOCKET_OPTIONS if _IS_LINUX else ():
            number = getattr(socket, option, None) if isinstance(option, str) else option
            if number is not None:
                with suppress(OSError):  # an older kernel, or one that allows no other algorithm
                    sock.setsockopt(socket.IPPROTO_TCP, number, value)

    def is_silent(self) -> bool:
        """Return whether the host stopped responding. Outside Linux, kernel timeouts apply."""
        if not (_IS_LINUX and hasattr(socket, "TCP_INFO")):
            return False
        info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _DELIVERED.stop)
        if len(info) < _INFO.size:
            return False
        probes, waiting, acknowledged, round_trip_us = _INFO.unpack_from(info)
        progress = acknowledged, info[_DELIVERED]
        if waiting and progress == self._progress:
            self._silent_polls += 1
        else:
            self._progress = progress
            self._silent_polls = 0
        distance_s = 2 * min(round_trip_us, 1_000_000) / 1_000_000
        return self._silent_polls >= SILENT_POLLS + distance_s / POLL_INTERVAL_S or probes >= PROBES
