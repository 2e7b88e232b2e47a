"""The interfaces that the hook service needs from its node, which implements them.

Each node has its own port. There is no module state, because one process may run many nodes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import apsw

from hooks.system_ports import Spawn as Spawn
from pubsub.index.event_query import Filter, MatchPage
from tremula.events.event import Event
from tremula.runtime.api.context import Log
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.key_reader import KeyReader

if TYPE_CHECKING:
    from hooks.conditions.evaluator import Evaluator
    from tremula.client.api.jobs.consumer import Jobs


class OnCommand(Protocol):
    """Called when a command exits; see `ClusterPort.command_ended`."""

    def __call__(self, handler: str, topic: str, hops: int, /, *, failed: bool) -> None: ...


class Unavailable(Exception):
    """The outcome is unknown: the operation may have been applied, or may still be."""


class ClientFactory(NamedTuple):
    """Tells the handler host process which function to import and call to get its clients.

    It is called as `factory(nursery, arguments) -> Clients`, and its tasks run in the nursery.
    """

    name: str  # like "cluster.core.node.hooks.client:HostClients"
    arguments: dict[str, object]  # plain values that msgpack can encode


class StoredKey(Protocol):
    """A key in the node's applied state."""

    @property
    def value(self) -> bytes | None: ...
    @property
    def create_revision(self) -> int: ...
    @property
    def mod_revision(self) -> int: ...
    @property
    def expires_ms(self) -> int | None: ...
    @property
    def lease(self) -> int | None: ...


def has_expiry(stored: StoredKey) -> bool:
    """Return whether a key has a TTL or a lease."""
    return stored.expires_ms is not None or stored.lease is not None


class Keys(Protocol):
    """The part of a node's view that transactions need."""

    @property
    def revision(self) -> int:
        """The revision of the newest event that this node has applied."""

    def read_key(self, key: str) -> StoredKey | None:
        """Read a key from the applied state, without waiting."""

    def read_range(
        self, start: str, end: str, limit: int, keys_only: bool
    ) -> tuple[Sequence[Sequence[Any]], bool] | None:
        """Like `read_key`: return rows that begin with a key and its value, and whether more
        follow. Return None unless the handlers may read the whole range."""

    def may_read_key(self, key: str) -> bool:
        """Return whether the handlers may learn the value of a key."""


class ClusterPort(Keys, Protocol):
    """A node's view of its cluster."""

    is_upgraded: bool
    """Whether the node started on data from a release that wrote no marker files for file
    handlers."""

    fetch_keys: KeyReader
    """Serves the reads of a hook's store: from the applied state, or after a read barrier."""

    def filter_view(self, handler: str, delivery: Delivery) -> Delivery | None:
        """Return an event as a handler's filter may see it, or None if all of it is hidden."""

    @property
    def steady_ms(self) -> int:
        """The time of the last applied entry, on the cluster's steady clock."""

    @property
    def node(self) -> str:
        """The node's name."""

    @property
    def cluster_id(self) -> str:
        """The cluster's id: the first half of every event's id."""

    @property
    def connection(self) -> apsw.Connection:
        """The node's applied state, only for reading with `pubsub.group_reads` and `pubsub.log`."""

    @property
    def log(self) -> Log: ...

    @property
    def evaluator(self) -> Evaluator:
        """The evaluator for conditions that are too costly for the event loop."""

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        """Apply a replicated operation once, and return its result or a Rejection.

        Returns after this node has applied it. `actor` is the requester, or None for the hook
        service itself. The request is retried under one (client_id, request_seq) until the outcome
        is known. If that times out it raises Unavailable, and submitting it again may apply it
        twice.
        """

    def failing_for_ms(self, group: str, revision: int) -> int | None:
        """Return the time since an event's first failure, or None if `hook.retrying` has yet to
        record it. That is 0 until every node accepts the operation."""

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Read committed events from the local log without waiting, skipping deleted ones."""

    def find_event(self, wanted: Filter, first: int, last: int) -> MatchPage:
        """Search a range of revisions for the first match, for at most a few milliseconds."""

    @property
    def entry_version(self) -> int:
        """The version of the newest entry that this node has applied."""

    @property
    def is_leader(self) -> bool:
        """Whether this node leads the cluster, as far as it knows."""

    @property
    def labels(self) -> Mapping[str, str]:
        """The node's configured labels, for handlers with a selector."""

    def members(self) -> list[tuple[str, str]]:
        """Return each applied member's name and peer address (HOST:PORT), ordered by name."""

    def is_connected(self, node: str) -> bool:
        """Return whether this node has a connection to another member."""

    def needs_long_leases(self) -> bool:
        """Return whether commits are too slow for the usual lease, and all nodes can extend it."""

    def slow_nodes(self) -> set[str]:
        """Return the nodes that lag so much that others should handle their events."""

    async def read_keys(
        self, selectors: Sequence[tuple[str, bool]], keys_max: int, bytes_max: int
    ) -> list[list[tuple[str, bytes]]] | None:
        """Return the sorted keys and values of each (key, is_prefix), or None if over the limits.

        Other tasks may run during the read, but all of it is from the revision at its return.
        """

    def jobs(self, queue: str, slots: int) -> Jobs:
        """Lease jobs from a queue, up to `slots` at a time."""

    def count_cancellations(self) -> int:
        """Return a number that changes when a running job is cancelled."""

    def watch_applied(
        self, callback: Callable[[], None], needs_events: Callable[[], bool] | None = None
    ) -> Callable[[], None]:
        """Call `callback` after entries were applied or the leader has changed, until the returned
        function is called.

        Mere writes of keys and events count only with `needs_events`: while it returns true, or
        while they may wake a group.
        """

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        """Record for the audit log that a handler's command exited.

        `topic` and `hops` are those of the event that it ran for.
        """

    def record_hazard(self, handler: str, function: str, kind: str, message: str) -> None:
        """Store a hazard in the cluster, without waiting."""

    def monotonic_ms(self) -> int:
        """Return a monotonic time that keeps advancing while the process is stopped."""

    def elapsed_ms(self) -> int:
        """Return the cluster's elapsed clock at the last applied entry."""

    def wall_ms(self) -> int:
        """Return the wall clock time, for display."""

    def random(self) -> float:
        """Return a random number in [0, 1)."""
