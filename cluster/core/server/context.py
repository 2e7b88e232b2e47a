"""The first argument of the functions that serve read requests."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.machine import Machine
from cluster.core.server.node import ServedNode
from cluster.core.server.range_orders import Orders
from tremula.requests import Kind


class PostponedRead(NamedTuple):
    """Returned by a read that is too long to serve inline: `run` is then served as `kind`."""

    kind: Kind
    run: Callable[..., object]


@dataclass(frozen=True, slots=True)
class ReadContext:
    """The node to read from, the limits on the size of a page, and what later pages reuse."""

    node: ServedNode
    limits: ServerLimits
    orders: Orders = field(default_factory=Orders)

    @property
    def machine(self) -> Machine:
        return self.node.machine

    def page_rows(self, limit: int | None) -> int:
        """Return the number of rows in a page, given the limit that the client asked for."""
        return min(limit or self.limits.page_rows_max, self.limits.page_rows_max)
