"""What the hook service needs from the node above it; the node implements this.

One port per node, no module state: many nodes live in one process.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import apsw
import trio

from hooks.effects import Effect
from hooks.system_ports import Log as Log
from hooks.system_ports import Spawn as Spawn
from pubsub.events import Event

if TYPE_CHECKING:
    from hooks.conditions.evaluator import Evaluator


class OnCommand(Protocol):
    """Hears of each command that ended, as `ClusterPort.command_ended`."""

    def __call__(self, handler: str, topic: str, hops: int, /, *, failed: bool) -> None: ...


class Unavailable(Exception):
    """No definite answer from the cluster: the operation may have been applied, or may be later."""


class Origin(NamedTuple):
    """Why a handler requests something: what the events that it causes say about it."""

    handler: str
    correlation_id: int | str
    causation_id: int  # revision of the event that is handled
    hops: int  # effects and requests in a row that led here
    traceparent: str | None


class Clients(Protocol):
    """Clients of the own node for handlers. What they are is a matter of the package above."""

    def of_async(self, origin: Origin) -> Any:
        """One whose methods are awaited in the loop that this is called in."""

    def of_sync(self, origin: Origin) -> Any:
        """One whose methods wait, for a thread."""


class ClientFactory(NamedTuple):
    """How a handler host, another process, comes to its clients: what to import and what to call.

    The function is `open_clients(nursery, arguments) -> Clients`; its tasks run in the nursery.
    """

    name: str  # like "cluster.node.hooks.client:open_clients"
    arguments: dict[str, object]  # plain values, as msgpack carries them


class JobLost(Exception):
    """A job is not this node's any more: what was said of it does not count."""


class JobRefused(Exception):
    """The cluster refused the effects of a job, which is dead for that."""


class ClaimedJob(Protocol):
    """A job that this node has taken. It gets one last word, which raises JobLost."""

    cancelling: trio.Event
    """Somebody wants it to end."""

    @property
    def event(self) -> Event:
        """The job in the form of an event: its name is the topic."""

    @property
    def id(self) -> int: ...

    @property
    def attempt(self) -> int:
        """1 for the first one."""

    @property
    def token(self) -> int:
        """Higher than that of every earlier attempt."""

    @property
    def timeout_ms(self) -> int | None:
        """What the job says of that."""

    @property
    def until(self) -> float:
        """So long is it this node's at least, on trio's clock."""

    async def note(self, text: str, percent: int | None) -> None:
        """Add lines to its log, and say how far it is."""

    async def complete(self, result: object, effects: Sequence[Effect]) -> None:
        """It is done. Raises JobRefused."""

    async def fail(self, error: str, *, final: bool) -> None:
        """This attempt failed, and with `final` each further one would."""

    async def put_off(self, delay_ms: int) -> None:
        """Not now, or not here: the attempt does not count."""


class JobStream(Protocol):
    """The jobs that this node gets of a queue. Leaving the block gives back what was not begun."""

    async def __aenter__(self) -> "JobStream": ...

    async def __aexit__(self, *exception: object) -> None: ...

    async def __anext__(self) -> ClaimedJob:
        """The next job, as soon as there is one. Raises JobLost when there will be none: the queue
        was removed, or the cluster does not know jobs yet."""


class ClusterPort(Protocol):
    """The cluster as its node sees it."""

    is_upgraded: bool
    """Whether this node started on the state of a release that left no notes beside the files that
    its handlers made."""

    @property
    def has_jobs(self) -> bool:
        """Whether every node knows what a job is, so that some can be submitted."""

    @property
    def has_deliveries(self) -> bool:
        """Whether every node takes what became of webhooks with the checkpoints."""

    @property
    def node(self) -> str:
        """The node's name."""

    @property
    def cluster_id(self) -> str:
        """The cluster's id: the first half of every event's id."""

    @property
    def connection(self) -> apsw.Connection:
        """The node's applied state, only for reading, through `pubsub.groups` and `pubsub.log`."""

    @property
    def revision(self) -> int:
        """The revision of the newest event that this node has applied."""

    @property
    def log(self) -> Log: ...

    @property
    def evaluator(self) -> "Evaluator":
        """Runs the conditions that are too costly for the event loop."""

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        """Apply a replicated operation once; returns its result or a Rejection, after this node
        has applied it. `actor` is whoever wants it; None: the hooks of this node themselves.

        It repeats the request under one (client_id, request_seq) until the answer is definite, and
        raises Unavailable when it gives up. Whoever repeats it after that may apply it twice.
        """

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """Committed events from the node's own log, in order; empty at its end. Never waits. What
        retention took is passed over."""

    @property
    def leads(self) -> bool:
        """Whether this node leads the cluster, as far as it knows."""

    @property
    def labels(self) -> Mapping[str, str]:
        """What the node's file says of it, for handlers that choose their nodes."""

    def members(self) -> list[tuple[str, str]]:
        """The members of the cluster as applied: name and peer address, HOST:PORT, by name."""

    async def read_prefix(
        self, prefix: str, keys_max: int, bytes_max: int
    ) -> list[tuple[str, bytes]] | None:
        """The keys that begin with `prefix` and their values, from the applied state as it is now,
        by key; None when they are more. It lets others run in between."""

    def jobs(self, queue: str, places: int) -> JobStream:
        """Work on a queue, at so many jobs at a time."""

    def watch_applied(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each tick that applied something, and when the leader changed;
        returns what ends that."""

    def lag(self, described: dict[str, Any]) -> int:
        """How many events wait for a group, which `pubsub.groups.describe` described."""

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        """A command of a handler ended, which was run for an event of this topic, so many steps
        from the first one: whoever looks after the cluster is told what runs in it."""

    def monotonic_ms(self) -> int:
        """A clock that never runs backwards, and that runs on while the process is stopped."""

    def wall_ms(self) -> int:
        """The time of day, for people who read it."""

    def random(self) -> float:
        """A number in [0, 1)."""
