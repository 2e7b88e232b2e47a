"""The share of each caller, without a network or a clock."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from cluster.errors import Overloaded
from cluster.gateway import rate_limiter
from cluster.gateway.limits import GatewayLimits
from cluster.gateway.rate_limiter import RateLimiter, TokenBuckets


def test_a_pace_is_kept_over_any_second() -> None:
    """As many at once as in a second, then one for each part of it; others are not concerned."""
    pace = TokenBuckets(10)
    came = 0
    for tick in range(300):  # three seconds
        if pace.has_room("a", tick / 100):
            pace.count("a", tick / 100)
            came += 1
    assert came in (39, 40)
    assert pace.has_room("b", 3)


def test_only_so_many_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever came last; the memory for addresses has an end."""
    monkeypatch.setattr(rate_limiter, "REMEMBERED_MAX", 2)
    pace = TokenBuckets(1)
    for who in "abc":
        pace.count(who, 0)
    assert [pace.has_room(who, 0) for who in "abc"] == [True, False, False]


def test_requests_and_streams_have_shares_of_their_own() -> None:
    """What ends makes room, also when it fails."""
    limits = GatewayLimits(caller_requests_max=2, caller_streams_max=1)
    people = RateLimiter(limits)
    with ExitStack() as stack:
        for is_stream in (False, False, True):
            stack.enter_context(people.place("a", 0, is_stream=is_stream))
        for is_stream in (False, True):
            with pytest.raises(Overloaded), people.place("a", 0, is_stream=is_stream):
                pass
            with people.place("b", 0, is_stream=is_stream):
                pass
    with pytest.raises(ValueError, match="x"), people.place("a", 0, is_stream=True):
        raise ValueError("x")
    with people.place("a", 0, is_stream=True):
        pass


def test_whoever_guesses_tokens_has_to_wait() -> None:
    """His address, for a while."""
    people = RateLimiter(GatewayLimits(refusals_per_s_max=3))
    for _ in range(3):
        people.check_guessing("10.0.0.1", 0)
        people.refused("10.0.0.1", 0)
    with pytest.raises(Overloaded):
        people.check_guessing("10.0.0.1", 0.1)
    people.check_guessing("10.0.0.2", 0.1)
    people.check_guessing("10.0.0.1", 1)
