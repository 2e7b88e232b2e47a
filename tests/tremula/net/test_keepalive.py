"""TCP retransmission settings between nodes.

tests/cluster/core/net/test_net.py tests silence detection.
"""

import socket
import struct
from collections.abc import Iterator

import pytest

from tremula.net.keepalive import SilenceDetector

TCP_THIN_LINEAR_TIMEOUTS, TCP_RTO_MIN_US = 16, 45


@pytest.fixture
def connection() -> Iterator[socket.socket]:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as ours,
        server.accept()[0],
    ):
        yield ours


def test_retransmission_is_early_and_without_backoff(
    connection: socket.socket,
) -> None:
    """A follower times out within 0.3 s, before TCP would retransmit by default."""
    try:
        before = connection.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MIN_US)
    except OSError:
        pytest.skip("the kernel has no TCP_RTO_MIN_US (Linux 6.15)")
    SilenceDetector(connection)
    assert connection.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MIN_US) <= 20_000 < before
    assert connection.getsockopt(socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS) == 1


def test_missing_kernel_support_is_not_reported_as_silence(connection: socket.socket) -> None:
    """gVisor and old kernels support fewer options and return a shorter `tcp_info`."""

    class Old:
        def setsockopt(self, *wish: object) -> None:
            raise OSError(92, "Protocol not available")

        def getsockopt(self, level: int, option: int, size: int) -> bytes:
            return connection.getsockopt(level, option, 104)

    watch = SilenceDetector(Old())  # type: ignore[arg-type]
    assert not any(watch.is_silent() for _ in range(10))


def test_packets_that_arrive_behind_a_lost_one_are_progress() -> None:
    """The acknowledged bytes stand still until its retransmission has passed the link's queue."""

    class Recovering:
        delivered = 0

        def setsockopt(self, *wish: object) -> None:
            pass

        def getsockopt(self, level: int, option: int, size: int) -> bytes:
            return struct.pack("=24xI164xI", 50, self.delivered)[:size]  # 50 are unacknowledged

    sock = Recovering()
    watch = SilenceDetector(sock)  # type: ignore[arg-type]
    for _ in range(10):
        sock.delivered += 1
        assert not watch.is_silent()
    assert any(watch.is_silent() for _ in range(10))
