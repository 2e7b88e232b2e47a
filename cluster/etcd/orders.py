"""Remember the order of long ranges, so that each page need not sort or scan them again.

An order belongs to one revision and so never changes. Losing one costs only time.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from struct import Struct
from typing import Final

ORDERS_BYTES_MAX: Final = 64 << 20
"""Of all orders of a node, except the newest: about four million keys."""
ORDERS_MAX: Final = 256
POSITION: Final = Struct(">qq")
"""The row id and native revision of a key. An order is a string of these."""


class Orders:
    """The beginnings of the ranges that clients are reading. Threads add to it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._orders: dict[Hashable, tuple[bytes, int]] = {}  # the least recently used first

    def find(self, query: Hashable, count: int) -> bytes | None:
        """Return an order that has the first `count` keys of a query, or all of them."""
        with self._lock:
            order, asked = self._orders.get(query, (None, 0))
            if asked < count:
                return None
            self._orders[query] = self._orders.pop(query)
            return order

    def add(self, query: Hashable, order: bytes, count: int) -> None:
        """Remember the first `count` keys of a query. The order is shorter if there are no more."""
        with self._lock:
            orders = self._orders
            orders.pop(query, None)
            size = sum(len(each) for each, _ in orders.values())
            while len(orders) >= ORDERS_MAX or size > ORDERS_BYTES_MAX:
                size -= len(orders.pop(next(iter(orders)))[0])
            orders[query] = order, count

    def forget(self, query: Hashable) -> None:
        with self._lock:
            self._orders.pop(query, None)
