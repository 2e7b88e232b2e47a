"""Concurrency and rate limits for each caller. Pure code: the time is an argument."""

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from cluster.core.config.gateway_limits import VIEWERS_MAX, GatewayLimits
from tremula.errors import Overloaded

BUCKETS_MAX: Final = 10_000
"""Callers whose rate is tracked. The others start with a full bucket."""
TICKET_SUBSCRIPTIONS_MIN: Final = 256
"""Subscriptions that a ticket may have on its WebSockets, even if `caller_streams_max` is lower."""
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

    def __init__(
        self, limits: GatewayLimits, descriptors_max: int | None = None, *, has_proxy: bool = False
    ) -> None:
        """`descriptors_max` is how many connections the process can have open."""
        self.viewers = 0  # streams and WebSockets with a ticket
        self._limits_tickets = limits.applies_to_viewers("tickets_max")
        # Without a proxy, an address has few connections, and its tokens need some of them.
        self._has_ticket_quotas = has_proxy and not limits.applies_to_viewers("caller_streams_max")
        self._viewer_limit = _viewer_limit(limits, descriptors_max)
        self._tickets: Counter[Hashable] = Counter()  # viewers
        self._subscriptions: Counter[Hashable] = Counter()  # on WebSockets, by address and ticket
        self.on_full: Callable[[str], None] = lambda key: None  # for limits on connections
        self._limits = limits
        self._requests: Counter[Hashable] = Counter()
        self._streams: Counter[Hashable] = Counter()
        self._request_rate = TokenBuckets(limits.requests_per_s_max)
        self._refusals = TokenBuckets(limits.refusals_per_s_max)

    @property
    def viewer_connections_max(self) -> int:
        """How many connections viewers may have in addition to `connections_max`."""
        name, viewers_max = self._viewer_limit
        return 0 if name == "connections_max" else viewers_max

    @contextmanager
    def viewer_slot(self, address: str, ticket: str, now: float) -> Iterator[None]:
        """Hold a slot for a stream or a WebSocket with a ticket, or raise Overloaded."""
        limits, (name, viewers_max) = self._limits, self._viewer_limit
        owner = (address, ticket) if self._has_ticket_quotas else address
        self._check_rate(address, now)
        if self.viewers >= viewers_max:
            self.on_full(name)
            setting = "the limit on open files" if name == DESCRIPTORS else name
            raise Overloaded(f"the gateway's list of viewers ({setting})", viewers_max)
        if self._streams[owner] >= limits.caller_streams_max:
            self.on_full("caller_streams_max")
            what = "your quota of streams (caller_streams_max)"
            raise Overloaded(what, limits.caller_streams_max)
        is_new_ticket = ticket not in self._tickets
        if self._limits_tickets and is_new_ticket and len(self._tickets) >= limits.tickets_max:
            self.on_full("tickets_max")
            what = "the gateway's list of tickets in use (tickets_max)"
            raise Overloaded(what, limits.tickets_max)
        self._request_rate.count(address, now)
        self.viewers += 1
        self._streams[owner] += 1
        self._tickets[ticket] += 1
        try:
            yield
        finally:
            self.viewers -= 1
            _release(self._streams, owner)
            _release(self._tickets, ticket)

    @contextmanager
    def subscription_slot(self, address: str, ticket: str) -> Iterator[None]:
        """Hold a slot for a subscription on a viewer's WebSocket, or raise Overloaded.

        Otherwise the WebSockets of a few tickets could fill a node's `ticket_streams_max`.
        """
        owner = address, ticket
        limit = max(self._limits.caller_streams_max, TICKET_SUBSCRIPTIONS_MIN)
        if self._subscriptions[owner] >= limit:
            raise Overloaded("your ticket's quota of subscriptions (caller_streams_max)", limit)
        self._subscriptions[owner] += 1
        try:
            yield
        finally:
            _release(self._subscriptions, owner)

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


def _viewer_limit(limits: GatewayLimits, descriptors_max: int | None) -> tuple[str, int]:
    """Return the name and the value of the limit on the number of viewers."""
    if limits.applies_to_viewers("connections_max"):
        return "connections_max", limits.connections_max
    viewers_max = limits.viewers_max or max(VIEWERS_MAX, limits.connections_max)
    if descriptors_max is not None:  # other callers keep their connections, or half of all
        spare = max(descriptors_max - limits.connections_max, descriptors_max // 2)
        if spare < viewers_max:
            return DESCRIPTORS, spare
    return "viewers_max", viewers_max


def _release(count: Counter[Hashable], caller: Hashable) -> None:
    count[caller] -= 1
    if not count[caller]:
        del count[caller]
