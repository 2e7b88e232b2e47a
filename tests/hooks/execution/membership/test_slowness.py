"""When a node counts as slow, and when as recovered."""

from itertools import count
from math import inf

import pytest

from hooks.execution.membership.slowness import Slowness, latency_limit_s


@pytest.mark.parametrize(
    ("own_s", "peers_s", "is_slow"),
    [
        ([1, 1], [0.01, 0.01], True),
        ([1, 1], [0.01, 0.01, 0.01, 1], True),
        ([0.4, 0.4], [0.01, 0.01], False),
        ([3, 3], [1, 2], False),
        ([1, 1], [0.01, 1], False),
        ([inf, inf], [inf, inf], False),
        ([inf, inf], [], False),
        ([1, 1, *[0.4] * 30], [0.01, 0.01], True),
    ],
)
def test_a_node_is_slow_only_in_comparison(
    own_s: list[float], peers_s: list[float], is_slow: bool
) -> None:
    """Most of its peers must be much faster."""
    slowness = Slowness()
    for now, seconds in enumerate(own_s):
        slowness.record(seconds, latency_limit_s(peers_s), now)
    assert slowness.is_slow is is_slow


def test_a_node_that_is_fast_only_without_partitions_gets_them_ever_more_rarely() -> None:
    """The period doubles up to its limit."""
    slowness, clock = Slowness(), count()
    for recovery_s in (10, 20, 40, 80, 160, 320, 600, 600):
        for own_s in [1] * 2 + [0] * recovery_s:
            slowness.record(own_s, 0.5, next(clock))
        was_slow = slowness.is_slow
        slowness.record(0, 0.5, next(clock))
        assert (was_slow, slowness.is_slow) == (True, False)


def test_a_node_hands_over_ever_more_rarely() -> None:
    """So nodes that are slow only while they lead do not keep passing the leadership on."""
    slowness, now = Slowness(), 0.0
    for pause_s in (10, 20, 40, 80, 160, 320, 600, 600):
        slowness.record_handover(now)
        now += pause_s
        assert slowness.next_handover_at == now
