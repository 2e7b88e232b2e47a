"""Remember the order of long etcd ranges, so that each page need not sort or scan them again.

An order belongs to one revision and so never changes. Losing one costs only time.
"""

from collections.abc import Hashable
from typing import Final

ORDERS_BYTES_MAX: Final = 64 << 20
"""Of all orders of a node, except the newest: about four million keys."""
ORDERS_MAX: Final = 256


class Orders:
    """The beginnings of the ranges that clients are reading.

    Threads use it too, so each step is one operation on the dictionary, whose keys may vanish.
    """

    def __init__(self) -> None:
        self._orders: dict[Hashable, tuple[bytes, int]] = {}  # the least recently used first

    def find(self, query: Hashable, count: int) -> bytes | None:
        """Return an order that has the first `count` keys of a query, or all of them."""
        if (found := self._orders.pop(query, None)) is None:
            return None
        order, asked = self._orders.setdefault(query, found)
        return order if asked >= count else None

    def add(self, query: Hashable, order: bytes, count: int) -> None:
        """Remember the first `count` keys of a query. The order is shorter if there are no more."""
        self.forget(query)
        size = 0
        for number, (other, (kept, _)) in enumerate(reversed(self._orders.copy().items()), 1):
            size += len(kept)
            if number >= ORDERS_MAX or size > ORDERS_BYTES_MAX:
                self.forget(other)
        self._orders[query] = order, count

    def forget(self, query: Hashable) -> None:
        self._orders.pop(query, None)
