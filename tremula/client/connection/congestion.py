"""Slow a client's writes down while the cluster is overloaded (ADR 0088). No I/O.

A backlog is cheapest in the client: there a write is encoded once, keeps its order, and can still
fail definitely.

Two mechanisms work together. As in TCP, a limit on the writes in flight drops when the node refuses
one, and grows with each result until it is lifted. And *shedding* fails a queued write, without
sending it, once too little of its timeout is left to get a response.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from tremula.client.connection.call import ClientCall

# Added to the limit for each slow result. Under steady overload, one write in nine is refused.
GROWTH: Final = 0.125
FAST_S: Final = 0.25  # a result within this time has hardly waited, and raises the limit by one
# A write is shed if less than this many response times are left of its timeout.
RESPONSE_TIMES_MIN: Final = 3
SHED_SHARE: Final = 1 / 4
"""Once writes expire in the queue, the others wait for only this share of their timeout. Otherwise
each would take its whole timeout, and the backlog would outlast its cause for as long."""
# This long without a result is an outage. Its backlog may clear quickly, and so is not shed.
OUTAGE_S: Final = 2.0
# SHED_SHARE applies for this long after the last write was shed.
SHED_S: Final = 1.0


class Congestion:
    """The congestion control of one link. It only sees the writes that had to wait."""

    def __init__(self, limit_max: int) -> None:
        self.limit = inf  # of writes in flight
        self.resume_at = -inf
        self.sent: dict[ClientCall, float] = {}  # in flight, with their times
        self._limit_max = limit_max
        self._response_s = 0.0
        self._result_at = -inf
        self._served_since = inf  # without an outage
        self._shed_until = -inf
        self._shed_timeout_ms = 0  # calls with a longer timeout have not expired yet

    def may_send(self, now: float) -> bool:
        return len(self.sent) < self.limit and now >= self.resume_at

    def record_refusal(self, now: float, backoff_s: float, in_flight: Iterable[ClientCall]) -> None:
        """Keep only as many writes in flight as the node has accepted. If that is none, pause."""
        if self.limit == inf:
            self.sent = {call: self.sent.get(call, now) for call in in_flight}
        self.limit = max(1, len(self.sent))
        if not self.sent:
            self.resume_at = now + backoff_s

    def record_result(self, now: float, call: ClientCall) -> None:
        sent_at = self.sent.pop(call, None)
        if sent_at is None:
            return
        if now > self._result_at + OUTAGE_S:
            self._served_since = now
        self._result_at = now
        self._response_s = max(now - sent_at, 0.9 * self._response_s)
        self.limit += 1 if now - sent_at < FAST_S else GROWTH
        if self.limit > self._limit_max:
            self.limit = inf

    def should_shed(self, now: float, call: ClientCall) -> bool:
        """Return whether a write has waited too long to be sent."""
        timeout_s = call.timeout_ms / 1000
        is_served = self._served_since + timeout_s * SHED_SHARE < now < self._result_at + OUTAGE_S
        if not (self.sent and is_served):
            return False  # it has waited for a link or a leader, not behind other writes
        if now < self._shed_until and call.timeout_ms <= self._shed_timeout_ms:
            needed_s = timeout_s * (1 - SHED_SHARE)
        else:
            needed_s = min(RESPONSE_TIMES_MIN * self._response_s, timeout_s * SHED_SHARE)
        if call.deadline - now >= needed_s:
            return False
        self._shed_until = now + SHED_S
        self._shed_timeout_ms = call.timeout_ms
        return True
