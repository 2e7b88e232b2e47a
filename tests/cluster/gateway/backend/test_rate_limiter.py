"""Unit tests for per-caller rate and concurrency limits, without a network or a clock."""

from contextlib import ExitStack

import pytest

from cluster.core.config.gateway_limits import GatewayLimits
from cluster.gateway.backend import rate_limiter
from cluster.gateway.backend.rate_limiter import RateLimiter, TokenBuckets
from tremula.errors import Overloaded


def test_the_rate_is_limited_after_a_burst() -> None:
    """A caller gets a burst of one second's requests and then the steady rate.

    Others are unaffected.
    """
    buckets = TokenBuckets(10)
    accepted = 0
    for tick in range(300):  # three seconds
        if buckets.allows("a", tick / 100):
            buckets.count("a", tick / 100)
            accepted += 1
    assert accepted in (39, 40)
    assert buckets.allows("b", 3)


def test_the_number_of_tracked_callers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the most recent callers are tracked, so memory is bounded."""
    monkeypatch.setattr(rate_limiter, "BUCKETS_MAX", 2)
    buckets = TokenBuckets(1)
    for caller in "abc":
        buckets.count(caller, 0)
    assert [buckets.allows(caller, 0) for caller in "abc"] == [True, False, False]


def test_requests_and_streams_have_separate_limits() -> None:
    """A finished request frees its slot, even if it fails."""
    limits = GatewayLimits(caller_requests_max=2, caller_streams_max=1)
    limiter = RateLimiter(limits)
    with ExitStack() as stack:
        for is_stream in (False, False, True):
            stack.enter_context(limiter.slot("a", 0, is_stream=is_stream))
        for is_stream in (False, True):
            with pytest.raises(Overloaded), limiter.slot("a", 0, is_stream=is_stream):
                pass
            with limiter.slot("b", 0, is_stream=is_stream):
                pass
    with pytest.raises(ValueError, match="x"), limiter.slot("a", 0, is_stream=True):
        raise ValueError("x")
    with limiter.slot("a", 0, is_stream=True):
        pass


def test_token_guessing_is_throttled() -> None:
    """An address with too many refused tokens is blocked for a while."""
    limiter = RateLimiter(GatewayLimits(refusals_per_s_max=3))
    for _ in range(3):
        limiter.check_guessing("10.0.0.1", 0)
        limiter.count_refusal("10.0.0.1", 0)
    with pytest.raises(Overloaded):
        limiter.check_guessing("10.0.0.1", 0.1)
    limiter.check_guessing("10.0.0.2", 0.1)
    limiter.check_guessing("10.0.0.1", 1)


def admit_viewers(limiter: RateLimiter, count: int) -> tuple[int, str]:
    """Open viewers from one address, each with its own ticket, until one is refused."""
    with ExitStack() as stack:
        for number in range(count):
            try:
                stack.enter_context(limiter.viewer_slot("10.0.0.1", f"ticket {number}", 0))
            except Overloaded as error:
                return number, error.queue.partition("(")[2].removesuffix(")")
    return count, ""


@pytest.mark.parametrize("name", ["tickets_max", "connections_max", "caller_streams_max"])
def test_a_changed_limit_applies_to_viewers_unless_viewers_max_is_set(name: str) -> None:
    """A lowered limit keeps its effect, and the refusal names the setting."""
    lowered = {"address_connections_max": 200, name: 200}
    limiter = RateLimiter(GatewayLimits(**lowered), has_proxy=True)
    for _ in range(2):
        assert admit_viewers(limiter, 800) == (200, name)
    assert limiter.viewer_connections_max == (0 if name == "connections_max" else 8_192)
    limiter = RateLimiter(GatewayLimits(viewers_max=700, **lowered), has_proxy=True)
    assert admit_viewers(limiter, 800) == (700, "viewers_max")


@pytest.mark.parametrize(
    ("name", "value", "admitted"),
    [
        ("connections_max", 600, (256, "tickets_max")),
        ("connections_max", 2_048, (8_192, "viewers_max")),
        ("connections_max", 8_500, (8_500, "viewers_max")),
        ("caller_streams_max", 600, (8_192, "viewers_max")),
        ("tickets_max", 600, (600, "tickets_max")),
    ],
)
def test_viewers_leave_room_for_other_callers(
    name: str, value: int, admitted: tuple[int, str]
) -> None:
    """They do not fill a `connections_max` that they share, and raising it takes none away."""
    limiter = RateLimiter(GatewayLimits(**{name: value}), has_proxy=True)
    assert admit_viewers(limiter, 9_000) == admitted


def test_the_defaults_allow_thousands_of_viewers_behind_a_proxy() -> None:
    """The limit on open files may allow fewer."""
    limits = GatewayLimits()
    assert admit_viewers(RateLimiter(limits, has_proxy=True), 9_000) == (8_192, "viewers_max")
    limiter = RateLimiter(limits, 2_024, has_proxy=True)
    assert admit_viewers(limiter, 9_000) == (1_012, "the limit on open files")


def test_the_sockets_of_a_ticket_share_a_quota_of_subscriptions() -> None:
    """Other tickets are not affected, and a subscription that ends frees its slot."""
    limiter = RateLimiter(GatewayLimits(caller_streams_max=1))
    with ExitStack() as stack:
        for ticket in [*["greedy"] * 256, "other"]:
            stack.enter_context(limiter.subscription_slot("10.0.0.1", ticket))
        with pytest.raises(Overloaded):
            stack.enter_context(limiter.subscription_slot("10.0.0.1", "greedy"))
    with limiter.subscription_slot("10.0.0.1", "greedy"):
        pass
