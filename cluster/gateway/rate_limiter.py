"""How much each caller has under way, and how often he comes.

Decides only: the time is an argument.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from cluster.errors import Overloaded
from cluster.gateway.limits import GatewayLimits

REMEMBERED_MAX: Final = 10_000
"""Callers whose pace is known; the others begin anew."""


class Pace:
    """So many in a second, and as many at once after a quiet second."""

    def __init__(self, per_s_max: int) -> None:
        self._per_s_max = per_s_max
        self._left: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()  # (how many, when)

    def has_room(self, who: Hashable, now: float) -> bool:
        """Whether one more may come."""
        return self._per_s_max == 0 or self._of(who, now) >= 1

    def count(self, who: Hashable, now: float) -> None:
        """One came."""
        if self._per_s_max:
            self._left[who] = (self._of(who, now) - 1, now)
            self._left.move_to_end(who)
            if len(self._left) > REMEMBERED_MAX:
                self._left.popitem(last=False)

    def _of(self, who: Hashable, now: float) -> float:
        left, at = self._left.get(who, (self._per_s_max, now))
        return min(self._per_s_max, left + (now - at) * self._per_s_max)


class Crowd:
    """All who ask."""

    def __init__(self, limits: GatewayLimits) -> None:
        self._limits = limits
        self._requests: Counter[Hashable] = Counter()
        self._streams: Counter[Hashable] = Counter()
        self._pace = Pace(limits.requests_per_s_max)
        self._refusals = Pace(limits.refusals_per_s_max)

    @contextmanager
    def place(self, who: Hashable, now: float, *, is_stream: bool) -> Iterator[None]:
        """Room for one request or stream, as long as it lasts; raises Overloaded."""
        limits = self._limits
        if not self._pace.has_room(who, now):
            raise Overloaded("your share of requests in a second", limits.requests_per_s_max)
        count, most, what = (
            (self._streams, limits.caller_streams_max, "streams")
            if is_stream
            else (self._requests, limits.caller_requests_max, "requests under way")
        )
        if count[who] >= most:
            raise Overloaded(f"your share of {what}", most)
        self._pace.count(who, now)
        count[who] += 1
        try:
            yield
        finally:
            count[who] -= 1
            if not count[who]:
                del count[who]

    def check_guessing(self, address: str, now: float) -> None:
        """Raise Overloaded for an address that was refused too often a moment ago."""
        if not self._refusals.has_room(address, now):
            most = self._limits.refusals_per_s_max
            raise Overloaded("your share of requests that nobody lets in", most)

    def refused(self, address: str, now: float) -> None:
        """A token of this address was wrong, or missing."""
        self._refusals.count(address, now)
