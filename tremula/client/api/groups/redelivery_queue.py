"""The nacked events of a partitioned group, and the events that wait behind them.

A nacked event is redelivered once its delay has passed, no earlier event of its key is still
delayed, and earlier redeliveries are settled. Later events of the key wait for all of them. Each
key therefore stays in order, however many of its events are in flight, and no other key waits. This
module does not read the clock.
"""

import heapq
from bisect import insort
from collections import deque
from math import inf
from operator import itemgetter

from tremula.client.api.groups.delivery import Delivery

Order = tuple[int, str]
"""The unit of ordering: the partition, and the key or topic."""


class _Key:
    """The state of a key that has nacked events."""

    __slots__ = ("backing_off", "blocked", "in_flight")

    def __init__(self) -> None:
        # (revision, until, delivery), sorted
        self.backing_off: list[tuple[int, float, Delivery]] = []
        self.in_flight: dict[int, None] = {}  # revisions that were redelivered and are not settled
        self.blocked: deque[Delivery] = deque()

    def back_off(self, delivery: Delivery, until: float) -> None:
        self.in_flight.pop(delivery.revision, None)
        insort(self.backing_off, (delivery.revision, until, delivery), key=itemgetter(0))


class RedeliveryQueue:
    """The nacked deliveries of one member."""

    def __init__(self) -> None:
        self.keys: dict[Order, _Key] = {}  # empty while nothing is nacked
        self._times: list[tuple[float, Order]] = []  # a heap, which may have stale entries

    @property
    def next_at(self) -> float:
        """When to call `due` next."""
        return self._times[0][0] if self._times else inf

    def add(self, delivery: Delivery, until: float) -> None:
        """Schedule a redelivery, not before `until`."""
        order = _order(delivery)
        key = self.keys.setdefault(order, _Key())
        key.back_off(delivery, until)
        self._wait_for_first(order, key)

    def due(self, now: float) -> list[Delivery]:
        """Return the deliveries that are due, in order within each key."""
        found: list[Delivery] = []
        while self._times and self._times[0][0] <= now:
            key = self.keys.get(heapq.heappop(self._times)[1])
            if key is None or key.in_flight:
                continue
            while key.backing_off and key.backing_off[0][1] <= now:
                revision, _, delivery = key.backing_off.pop(0)
                key.in_flight[revision] = None
                found.append(delivery)
        return found

    def hold_if_blocked(self, delivery: Delivery) -> bool:
        """Hold a delivery back if it must wait for others of its key, and return whether it
        does."""
        order = _order(delivery)
        key = self.keys.get(order)
        if key is None:
            return False
        if delivery.attempt == 1:
            key.blocked.append(delivery)
            return True
        if key.backing_off and key.backing_off[0][0] < delivery.revision:
            key.back_off(delivery, 0.0)  # an earlier event was nacked again
            self._wait_for_first(order, key)
            return True
        return False

    def settled(self, delivery: Delivery) -> deque[Delivery]:
        """Record a settlement, and return the deliveries that it unblocks."""
        order = _order(delivery)
        key = self.keys.get(order)
        if key is None or delivery.attempt == 1:
            return deque()
        key.in_flight.pop(delivery.revision, None)
        if key.in_flight or key.backing_off:
            self._wait_for_first(order, key)
            return deque()
        return self.keys.pop(order).blocked

    def _wait_for_first(self, order: Order, key: _Key) -> None:
        """Schedule the key's first event, unless a redelivery is still unsettled."""
        if key.backing_off and not key.in_flight:
            heapq.heappush(self._times, (key.backing_off[0][1], order))

    def drop(self, partition: int) -> list[Delivery]:
        """Forget a partition, and return its held deliveries."""
        found: list[Delivery] = []
        for order in [order for order in self.keys if order[0] == partition]:
            key = self.keys.pop(order)
            found += [delivery for _, _, delivery in key.backing_off]
            found += key.blocked
        return found


def _order(delivery: Delivery) -> Order:
    event = delivery.event
    return delivery.partition, event.topic if event.key is None else event.key
