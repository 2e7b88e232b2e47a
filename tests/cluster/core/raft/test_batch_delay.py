"""The leader's short delay for batching proposals: when it helps, and what it costs otherwise."""

from random import Random
from statistics import mean

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.raft.batch_delay import MAX_DELAY_S, MIN_DELAY_S, SKIPS_MAX, BatchDelay

BACK_SHARE = 0.4


def entries_of(callers: int, round_s: float, seed: int) -> list[int]:
    """Simulate a leader and return the sizes of its entries.

    An entry takes `round_s` to commit, and each caller returns within BACK_SHARE of that time.
    """
    back_s = BACK_SHARE * round_s
    random, delay = Random(seed), BatchDelay()
    arrivals = sorted(random.random() * 10 * round_s for _ in range(callers))
    in_flight: list[tuple[float, int]] = []  # due time and size of each entry in flight
    sizes: list[int] = []
    waiting = 0
    now = 0.0
    while now < 1_000 * round_s:
        now = min([*arrivals[:1], *(at for at, _ in in_flight), delay.deadline])
        while arrivals and arrivals[0] <= now:
            arrivals.pop(0)
            waiting += 1
        for at, size in [entry for entry in in_flight if entry[0] <= now]:
            in_flight.remove((at, size))
            arrivals = sorted([*arrivals, *(now + random.random() * back_s for _ in range(size))])
        if waiting and not delay.should_wait(now, waiting):
            sizes.append(waiting)
            in_flight.append((now + round_s, waiting))
            delay.appended(now, waiting, sum(size for _, size in in_flight))
            waiting = 0
    return sizes


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("callers", [1, 2, 8, 40])
def test_fast_callers_converge_on_one_entry(callers: int, seed: int) -> None:
    """Callers that return quickly converge on one shared entry, whenever they started."""
    sizes = entries_of(callers, 0.001, seed)
    later = sizes[len(sizes) // 2 :]
    assert sum(later) >= 0.95 * callers * len(later)


@pytest.mark.slow
@pytest.mark.parametrize("round_s", [0.003, 0.005])
def test_the_delay_follows_the_speed_of_the_machine(round_s: float) -> None:
    """On a slow machine, most callers still share an entry. A few runs settle at a smaller size."""
    sizes = [mean(entries_of(40, round_s, seed)[-100:]) for seed in range(10)]
    assert mean(sizes) >= 0.8 * 40


def test_unsuccessful_waits_back_off() -> None:
    """If waiting keeps failing to collect more proposals, the leader waits only occasionally."""
    delay = BatchDelay()
    waits = 0
    delay.appended(-1.0, 1, 2)
    for turn in range(1_000):
        now = float(turn)
        if delay.should_wait(now, 1):
            waits += 1
            assert not delay.should_wait(now + MAX_DELAY_S, 1)
        delay.appended(now, 1, 2)
    assert waits <= 2 + 1_000 / SKIPS_MAX + SKIPS_MAX.bit_length()


def test_a_batch_is_complete_at_the_in_flight_count() -> None:
    """A batch is complete once it has as many proposals as were last in flight."""
    delay = BatchDelay()
    assert delay.expected == 1
    delay.appended(0.0, 2, 5)
    assert delay.expected == 5


def test_a_single_caller_never_waits() -> None:
    """A single caller that sends requests one after another is never delayed."""
    delay = BatchDelay()
    for turn in range(100):
        assert not delay.should_wait(float(turn), 1)
        delay.appended(float(turn), 1, 1)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.floats(0.0, 3 * MAX_DELAY_S), st.integers(1, 5), st.integers(0, 5), st.booleans()
        ),
        max_size=60,
    )
)
def test_nothing_waits_for_longer_than_the_maximum(
    turns: list[tuple[float, int, int, bool]],
) -> None:
    """No batch is delayed by more than MAX_DELAY_S from the start of its wait."""
    delay = BatchDelay()
    now, since, waiting = 0.0, None, 0
    for pause, arrived, elsewhere, forced in turns:
        now += pause
        waiting += arrived
        if delay.should_wait(now, waiting) and not forced:
            since = now if since is None else since
            assert now < since + MAX_DELAY_S
            assert since + MIN_DELAY_S <= delay.deadline <= since + MAX_DELAY_S
        else:
            delay.appended(now, waiting, waiting + elsewhere)
            waiting, since = 0, None
