"""The write window under a load that always has a queue."""

import pytest

from cluster.core.server.write_window import BYTES_MAX, BYTES_MIN, DELAY_S, AdaptiveWindow

RATE = 5e6  # bytes per second


def fast_window(commit_fsync_s: float) -> AdaptiveWindow:
    """Return a window that has seen a write of 1 ms."""
    window = AdaptiveWindow(lambda: commit_fsync_s)
    window.record(0, 0.001, 0, has_queue=True)
    return window


def record_full(window: AdaptiveWindow, latency_s: float) -> None:
    window.record(0, latency_s, window.size, has_queue=True)


@pytest.mark.parametrize(("fsync_s", "latency_s"), [(0.05, 0.12), (0.1, 0.3), (1, 2.5), (0, 0.3)])
def test_it_grows_again_if_shrinking_does_not_help(fsync_s: float, latency_s: float) -> None:
    """The disks or the network have become slower."""
    window = fast_window(fsync_s)
    for _ in range(50):
        record_full(window, latency_s)
    assert window.size == BYTES_MAX


def test_its_own_queue_does_not_raise_the_target() -> None:
    """Neither does a single slow write."""
    window = fast_window(0)
    window.record(0, 0.5, 0, has_queue=False)
    for _ in range(50):
        record_full(window, window.size / RATE)
    assert window.size / RATE == pytest.approx(DELAY_S, rel=0.05)


def test_nodes_do_not_raise_each_others_target_without_end() -> None:
    """The node with the smallest window takes the other's queue for its base latency."""
    windows = [fast_window(0), fast_window(0)]
    windows[0].size, windows[1].size = BYTES_MIN, 1 << 20
    for _ in range(200):
        latency_s = sum(window.size for window in windows) / RATE
        assert latency_s < 0.5
        for window in windows:
            record_full(window, latency_s)
