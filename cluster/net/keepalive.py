"""Whether the machine at the other end of a TCP connection still answers, and how soon what is lost
on the way is sent again.

TCP repeats after a fifth of a second, and then after pauses that double: a leader would be silent
for longer than its followers wait. Between nodes it repeats after a few milliseconds, and who gets
no acknowledgement for a while is told, so as to begin anew (docs/adr/0024).

May not: close the connection, or know what it is for.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final

LOOK_EVERY_S: Final = 0.1
LOOKS: Final = 3
"""So many looks in a row without an acknowledgement are silence; distance is allowed for."""
PROBE_EVERY_S: Final = 1
PROBES: Final = 4
"""Where nothing is sent, so many unanswered questions are silence."""

# <linux/tcp.h>; the module socket lacks them
_TCP_THIN_LINEAR_TIMEOUTS: Final = 16
_TCP_RTO_MIN_US: Final = 45  # since Linux 6.15
_WISHES: Final = (
    ("TCP_CONGESTION", b"cubic"),  # with "bbr" a connection that lost a few packets crawls
    (_TCP_THIN_LINEAR_TIMEOUTS, 1),
    (_TCP_RTO_MIN_US, 20_000),
    (_TCP_RTO_MIN_US, 10_000),  # refused where the kernel counts in 10 ms
    ("TCP_KEEPIDLE", PROBE_EVERY_S),
    ("TCP_KEEPINTVL", PROBE_EVERY_S),
)
# struct tcp_info: probes, unacknowledged packets, acknowledged bytes, the shortest round trip in us
_INFO: Final = struct.Struct("=3xB20xI92xQ20xI")


class Watch:
    """Of one connected socket. `is_silent` is asked every `LOOK_EVERY_S`."""

    __slots__ = ("_acknowledged", "_looks", "_socket")

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._acknowledged = 0
        self._looks = 0  # without an acknowledgement of what waits for one
        for option, value in _WISHES:
            number = getattr(socket, option, None) if isinstance(option, str) else option
            if number is not None:
                with suppress(OSError):  # an older kernel, or one that allows no other algorithm
                    sock.setsockopt(socket.IPPROTO_TCP, number, value)

    def is_silent(self) -> bool:
        """Where the kernel does not tell, its own timeouts remain."""
        if not hasattr(socket, "TCP_INFO"):
            return False
        info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        if len(info) < _INFO.size:
            return False
        probes, waiting, acknowledged, round_trip_us = _INFO.unpack(info)
        if waiting and acknowledged == self._acknowledged:
            self._looks += 1
        else:
            self._acknowledged, self._looks = acknowledged, 0
        distance_s = 2 * min(round_trip_us, 1_000_000) / 1_000_000
        return self._looks >= LOOKS + distance_s / LOOK_EVERY_S or probes >= PROBES
