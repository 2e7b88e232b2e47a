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
DESCRIPTORS: Final = "descriptors"  # for `on_full`, in place of the name of a limit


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

    def __init__(self, limits: GatewayLimits, descriptors_max: int | None = None) -> None:
        """`descriptors_max` is how many connections the process can have open."""
        self.viewers = 0  # streams and WebSockets with a ticket
        self._viewers_max = limits.viewers_max
        if descriptors_max is not None:  # other callers keep their connections, or half of all
            spare = max(descriptors_max - limits.connections_max, descriptors_max // 2)
            self._viewers_max = min(limits.viewers_max, spare)
        self.on_full: Callable[[str], None] = lambda key: None  # for limits on connections
        self._limits = limits
        self._requests: Counter[Hashable] = Counter()
        self._streams: Counter[Hashable] = Counter()
        self._request_rate = TokenBuckets(limits.requests_per_s_max)
        self._refusals = TokenBuckets(limits.refusals_per_s_max)

    @contextmanager
    def viewer_slot(self, address: str, owner: Hashable, now: float) -> Iterator[None]:
        """Hold a slot for a stream with a ticket, which counts against the quota of `owner`."""
        limits = self._limits
        self._check_rate(address, now)
        if self.viewers >= self._viewers_max:
            is_configured = self._viewers_max == limits.viewers_max
            self.on_full("viewers_max" if is_configured else DESCRIPTORS)
            setting = "viewers_max" if is_configured else "the limit on open files"
            raise Overloaded(f"the gateway's list of viewers ({setting})", self._viewers_max)
        if self._streams[owner] >= limits.caller_streams_max:
            self.on_full("caller_streams_max")
            what = "your quota of streams (caller_streams_max)"
            raise Overloaded(what, limits.caller_streams_max)
        self._request_rate.count(address, now)
        self.viewers += 1
        self._streams[owner] += 1
        try:
            yield
        finally:
            self.viewers -= 1
            _release(self._streams, owner)

    @contextmanager
    def slot(self, caller: Hashable, now: float, *, is_stream: bool) -> Iterator[None]:
        """Hold a slot for one request or stream, or raise Overloaded."""
        limits = self._limits
        self._check_rate(caller, now)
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
            _release(count, caller)

    def _check_rate(self, caller: Hashable, now: float) -> None:
        if not self._request_rate.allows(caller, now):
            raise Overloaded("your quota of requests per second", self._limits.requests_per_s_max)

    def check_guessing(self, address: str, now: float) -> None:
        """Raise Overloaded for an address that has recently sent too many invalid tokens."""
        if not self._refusals.allows(address, now):
            limit = self._limits.refusals_per_s_max
            raise Overloaded("your quota of unauthorized requests", limit)

    def count_refusal(self, address: str, now: float) -> None:
        """Count an invalid or missing token of an address."""
        self._refusals.count(address, now)


def _release(count: Counter[Hashable], caller: Hashable) -> None:
    count[caller] -= 1
    if not count[caller]:
        del count[caller]
