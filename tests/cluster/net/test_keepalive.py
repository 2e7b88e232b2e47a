"""How soon the kernel repeats what is lost between nodes. Silence itself: `test_net.py`."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from cluster.net.keepalive import SilenceDetector

TCP_THIN_LINEAR_TIMEOUTS, TCP_RTO_MIN_US = 16, 45


@pytest.fixture
def connection() -> Iterator[socket.socket]:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as ours,
        server.accept()[0],
    ):
        yield ours


def test_what_is_lost_is_repeated_soon_and_without_longer_and_longer_pauses(
    connection: socket.socket,
) -> None:
    """A follower gives its leader up within 0.3 s; TCP itself would not even have begun."""
    try:
        before = connection.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MIN_US)
    except OSError:
        pytest.skip("the kernel has no TCP_RTO_MIN_US (Linux 6.15)")
    SilenceDetector(connection)
    assert connection.getsockopt(socket.IPPROTO_TCP, TCP_RTO_MIN_US) <= 20_000 < before
    assert connection.getsockopt(socket.IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS) == 1


def test_a_kernel_that_refuses_or_does_not_tell_is_no_silence(connection: socket.socket) -> None:
    """gVisor and old kernels know fewer options, and a shorter `tcp_info`."""

    class Old:
        def setsockopt(self, *wish: object) -> None:
            raise OSError(92, "Protocol not available")

        def getsockopt(self, level: int, option: int, size: int) -> bytes:
            return connection.getsockopt(level, option, 104)

    watch = SilenceDetector(Old())  # type: ignore[arg-type]
    assert not any(watch.is_silent() for _ in range(10))
