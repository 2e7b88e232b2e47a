"""The interface that the client port needs from its node.

All calls are made from the node's trio thread. A `done` callback is called exactly once,
immediately or later by the engine, with a result, a `Rejection` or a `TremulaError`.
"""

from collections.abc import Callable
from typing import Any, Protocol

import apsw

from cluster.core.machine.machine import Machine
from cluster.core.members.administration import Request
from cluster.core.server.extensions import WriteGate
from cluster.core.storage.indexing import IndexView
from cluster.core.system.blocking import Blocking
from pubsub.log import Compacted
from tremula.errors import DiskFull, TremulaError
from tremula.events.event import Event
from tremula.events.topics import Pattern
from tremula.runtime.tasks.callback_result import Done


class ServedNode(Protocol):
    """A node of the cluster, as its client port sees it."""

    name: str
    blocking: Blocking
    gate: WriteGate  # that of its client port
    on_metadata: list[Callable[[], None]]  # see `Machine.changed_metadata`; before `on_applied`
    on_applied: list[Callable[[], None]]  # called once per step that applied something
    on_flush: list[Callable[[], None]]  # called in each step, after responses were queued
    begin_requests: Callable[[], None]  # see `Engine` for these two
    start_requests: Callable[[bool], None]

    def wall_ms(self) -> int:
        """Return the time of this machine's wall clock."""

    def elapsed_ms(self) -> int:
        """Return the cluster's elapsed clock. Unlike the machine's, it advances between entries."""

    @property
    def cluster_id(self) -> str | None:
        """None until the node knows to which cluster it belongs."""

    @property
    def leader(self) -> str | None:
        """The current leader, as far as this node knows."""

    @property
    def machine(self) -> Machine:
        """The applied state. Installing a snapshot replaces this object."""

    def open_reader(self) -> apsw.Connection:
        """Open another connection to the applied state for a read in a thread.

        The caller closes it.
        """

    def open_index(self) -> IndexView:
        """Open the current event index for one query in a thread. The caller closes it."""

    def submit(self, operation: bytes, done: Done, is_own: bool = False) -> None:
        """Replicate a packed operation, and call `done` once this node has applied it.

        A node that is stopping accepts only its own, which include those of its handlers.
        """

    def disk_refusal(self) -> DiskFull | None:
        """Return the error for requests that grow the state, while the disks are nearly full."""

    def read_index(self, done: Callable[[TremulaError | None], None]) -> None:
        """Call `done(None)` once the applied state includes all that was committed before this
        call."""

    def readiness_problem(self) -> str | None:
        """Return why this node cannot serve now, or None if it can."""

    def commit_fsync_s(self) -> float:
        """Return the usual fsync of the slowest disk that a write has to wait for."""

    def was_paused(self) -> bool:
        """Check whether the process has just resumed, so that requests may be old."""

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Return applied events from a revision on."""

    def read_key(
        self, pattern: Pattern, key: str, from_revision: int, events_max: int, bytes_max: int
    ) -> tuple[list[Event], int]:
        """Search briefly for the events of a key. Return them, and the revision to continue at."""

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """Return where a reader can continue if retention has removed events that it needs."""

    def status(self) -> dict[str, Any]:
        """Return the fields that `cluster status` shows."""

    def report_change(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """Publish an audit event for an administrative action.

        `override` is the caller's reason for bypassing the veto rules.
        """

    def report_refusal(self, principal: str, grant: str | None) -> None:
        """Count a request that lacked a grant or valid credentials, for periodic audit events."""

    def survive_damage(self, error: BaseException) -> bool:
        """Return whether the node keeps running after a read has found damage, because no peer
        could serve its clients better."""

    def report_fault(self, request: str, error: Exception) -> None:
        """Log that a request hit a bug."""

    async def administer(
        self, request: Request, name: str | None, address: str = "", seen: list[str] | None = None
    ) -> object:
        """See `Administration.request`."""
