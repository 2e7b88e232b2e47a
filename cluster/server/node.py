"""What the client port needs from the node that it serves: the consumer states its own interface.

All calls are synchronous and made from the node's trio thread. A `done` is called exactly once, by
the engine or on the spot, with a result, a `Rejection` or a `TremulaError`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import apsw

from cluster.blocking import Blocking
from cluster.callback_result import Done
from cluster.errors import DiskFull, TremulaError
from cluster.machine.machine import Machine
from cluster.members.administration import Request
from cluster.storage.indexing import Parts
from cluster.vetoes.proposed_changes import Item
from pubsub.events import Event
from pubsub.log import Compacted


class ServedNode(Protocol):
    """A node of the cluster, as its client port sees it."""

    name: str
    blocking: Blocking
    on_applied: list[Callable[[], None]]  # called once per tick that applied something
    on_flush: list[Callable[[], None]]  # called once per tick, after the waiting were answered

    def wall_ms(self) -> int:
        """What the machine's clock shows."""

    @property
    def cluster_id(self) -> str | None:
        """None until the node knows to which cluster it belongs."""

    @property
    def leader(self) -> str | None:
        """Who leads, as far as this node knows."""

    @property
    def machine(self) -> Machine:
        """The applied state; another object after a snapshot was installed."""

    def open_reader(self) -> apsw.Connection:
        """Another connection to the applied state, for one read in a thread; the caller closes."""

    def open_index(self) -> Parts:
        """The event index as it is now, for one query in a thread; the caller closes."""

    def submit(self, operation: bytes, done: Done) -> None:
        """Replicate a packed operation and answer once it is applied here."""

    def disk_refusal(self) -> DiskFull | None:
        """Return the error for requests that grow the state, while the disks are nearly full."""

    def read_index(self, done: Callable[[TremulaError | None], None]) -> None:
        """Answer None once the applied state is as fresh as the cluster was at this call."""

    def hasten(self, is_alone: bool) -> None:
        """Start now on what was submitted and asked, if nobody else is to share it: `is_alone` says
        that no other request is under way here."""

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """The log from a revision on."""

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """Whether retention took events that match, from a revision on."""

    def status(self) -> dict[str, Any]:
        """Facts for people."""

    def tell_changed(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """Have the log tell that somebody changed how the cluster works, and why the veto rules
        were not asked if he had that."""

    def tell_refused(self, principal: str, grant: str | None) -> None:
        """Have the log tell, now and then, that requests are refused for want of a grant, or
        because nobody knows who sends them."""

    def tell_fault(self, request: str, mistake: Exception) -> None:
        """Log that a request hit a bug."""

    async def judge(self, items: Sequence[Item], principal: str) -> None:
        """Ask the veto rules about what is no operation of the log; raises Vetoed."""

    async def administer(
        self, request: Request, name: str | None, address: str = "", seen: list[str] | None = None
    ) -> object:
        """See `Administration.request`."""
