"""Concurrency and rate limits for each caller. Pure code: the time is an argument."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from cluster.core.config.gateway_limits import GatewayLimits
from tremula.errors import Overloaded

BUCKETS_MAX: Final = 10_000
"""Callers whose rate is tracked. The others start with a full bucket."""


class TokenBuckets:
    """A token bucket for each caller, which holds one second's worth of requests."""

    def __init__(self, per_s_max: int) -> None:
        self._per_s_max = per_s_max
        self._buckets: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()  # (tokens, time)

    def allows(self, caller: Hashable, now: float) -> bool:
        """Return whether one more request is allowed."""
        return self._per_s_max == 0 or self._tokens_left(caller, now) >= 1

    def count(self, caller: Hashable, now: float) -> None:
        """Count one request."""
        if self._per_s_max:
            self._buckets[caller] = (self._tokens_left(caller, now) - 1, now)
            self._buckets.move_to_end(caller)
            if len(self._buckets) > BUCKETS_MAX:
                self._buckets.popitem(last=False)

    def _tokens_left(self, caller: Hashable, now: float) -> float:
        left, at = self._buckets.get(caller, (self._per_s_max, now))
        return min(self._per_s_max, left + (now - at) * self._per_s_max)


class RateLimiter:
    """The limits of all callers."""

    def __init__(self, limits: GatewayLimits) -> None:
        self.on_full: Callable[[str], None] = lambda key: None  # for limits on connections
        self._limits = limits
        self._requests: Counter[Hashable] = Counter()
        self._streams: Counter[Hashable] = Counter()
        self._request_rate = TokenBuckets(limits.requests_per_s_max)
        self._refusals = TokenBuckets(limits.refusals_per_s_max)

    @contextmanager
    def slot(self, caller: Hashable, now: float, *, is_stream: bool) -> Iterator[None]:
        """Hold a slot for one request or stream, or raise Overloaded."""
        limits = self._limits
        if not self._request_rate.allows(caller, now):
            raise Overloaded("your quota of requests per second", limits.requests_per_s_max)
        count, limit, what = (
            (self._streams, limits.caller_streams_max, "streams")
            if is_stream
            else (self._requests, limits.caller_requests_max, "concurrent requests")
        )
        if count[caller] >= limit:
            if is_stream:
                self.on_full("caller_streams_max")
            raise Overloaded(f"your quota of {what}", limit)
        self._request_rate.count(caller, now)
        count[caller] += 1
        try:
            yield
        finally:
            count[caller] -= 1
            if not count[caller]:
                del count[caller]

    def check_guessing(self, address: str, now: float) -> None:
        """Raise Overloaded for an address that has recently sent too many invalid tokens."""
        if not self._refusals.allows(address, now):
            limit = self._limits.refusals_per_s_max
            raise Overloaded("your quota of unauthorized requests", limit)

    def count_refusal(self, address: str, now: float) -> None:
        """Count an invalid or missing token of an address."""
        self._refusals.count(address, now)
