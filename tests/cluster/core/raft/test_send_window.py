"""The window of a snapshot transfer fills a link, and keeps its queue short."""

from collections import deque

import pytest

from cluster.core.raft.send_window import QUEUE_S, WINDOW_BYTES_MAX, SendWindow
from cluster.core.raft.snapshot import CHUNKS_PER_REPLY_MAX, FIRST_CHUNK_BYTES

CHUNK_BYTES = 256 << 10
TOTAL_BYTES = 80_000_000


def transfer(
    bytes_per_s: float, round_trip_s: float, empty_bytes: int = 0
) -> tuple[float, float, int]:
    """Return the duration, the longest wait of a heartbeat, and the most bytes in flight."""
    window = SendWindow()
    replies: deque[tuple[float, int]] = deque()
    now = link_free_at = longest_wait_s = 0.0
    most_bytes = 0
    while window.acknowledged < TOTAL_BYTES:
        size = min(window.chunk_bytes, CHUNK_BYTES) if window.is_measured else FIRST_CHUNK_BYTES
        for _ in range(CHUNKS_PER_REPLY_MAX):
            if window.has_space:
                wire_bytes = 100 if window.sent < empty_bytes else size
                window.record_sent(now, size, wire_bytes)
                link_free_at = max(link_free_at, now) + wire_bytes / bytes_per_s
                replies.append((link_free_at + round_trip_s, window.sent))
        longest_wait_s = max(longest_wait_s, link_free_at - now)
        most_bytes = max(most_bytes, window.sent - window.acknowledged)
        now, offset = replies.popleft()
        window.record_reply(now, offset)
    return now, longest_wait_s, most_bytes


@pytest.mark.parametrize("bytes_per_s", [1e6, 12e6, 120e6])
@pytest.mark.parametrize("round_trip_s", [0.0002, 0.002, 0.06])
def test_it_fills_the_link_without_a_long_queue(bytes_per_s: float, round_trip_s: float) -> None:
    """A heartbeat waits about a round trip, or for one chunk."""
    took_s, wait_s, most_bytes = transfer(bytes_per_s, round_trip_s)
    assert took_s < 1.3 * TOTAL_BYTES / bytes_per_s + 10 * round_trip_s
    assert wait_s < 1.2 * (round_trip_s + QUEUE_S) + CHUNK_BYTES / bytes_per_s
    assert most_bytes <= WINDOW_BYTES_MAX + CHUNK_BYTES


def test_chunks_that_compress_well_do_not_inflate_the_window() -> None:
    """The chunks after them would block a slow link for many seconds."""
    _, wait_s, most_bytes = transfer(1e6, 0.06, empty_bytes=TOTAL_BYTES // 2)
    assert wait_s < 0.1 + CHUNK_BYTES / 1e6
    assert most_bytes <= WINDOW_BYTES_MAX + CHUNK_BYTES


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.06])
def test_a_slow_link_gets_small_chunks(round_trip_s: float) -> None:
    """At 3 Mbit/s, a heartbeat waits for less than an election timeout."""
    _, wait_s, _ = transfer(375_000, round_trip_s)
    assert wait_s < 0.3
