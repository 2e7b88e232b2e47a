"""A fake cluster for the hook service, without Raft: one shared state and a port for each node.

The consumer groups, the log and the registrations use the real code. Operations are applied in
arrival order, after a delay. A port can be disconnected, and its operations then wait until it
reconnects or they are cancelled. Time comes from trio, so tests can use the mock clock.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any

import apsw
import trio

from cluster.core.raft.entry_format import VERSION
from hooks.conditions.evaluator import Evaluator
from hooks.ports import Unavailable
from hooks.replicated import (
    attempt_log,
    completion,
    deploys,
    hazards,
    key_feeds,
    long_waits,
    registering,
    registrations,
    settings,
    switches,
    transitions,
    worker_hooks,
)
from hooks.replicated.trigger import trigger
from hooks.webhooks import failure_state
from hooks.webhooks import state as webhook_state
from pubsub import group_reads, groups, history, log, retention_rules
from pubsub.apply import Apply
from pubsub.consumer_groups import (
    dead_letters,
    group_control,
    handing_over,
    idle_floors,
    membership,
    replays,
)
from pubsub.retention_rules import CAP, record_trim
from tests.hooks.workbench import CLUSTER_ID, ListLog
from tremula.events import event as events
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery
from tremula.values import read_sets
from tremula.values.rejection import Rejection

APPLY_SECONDS = 0.002
EXPIRE_SECONDS = 0.25


class FakeCluster:
    """The replicated state and the operations that change it."""

    def __init__(self) -> None:
        self.slow_nodes: set[str] = set()
        self.connection = apsw.Connection(":memory:")
        for schema in (
            log.SCHEMA,
            history.SCHEMA,
            groups.SCHEMA,
            retention_rules.SCHEMA,
            registrations.SCHEMA,
            deploys.SCHEMA,
            worker_hooks.SCHEMA,
            key_feeds.SCHEMA,
            hazards.SCHEMA,
            long_waits.SCHEMA,
            failure_state.SCHEMA,
            settings.SCHEMA,
            webhook_state.SCHEMA,
            attempt_log.SCHEMA,
            "CREATE TABLE kv(key TEXT PRIMARY KEY, value)",
        ):
            self.connection.execute(schema).fetchall()
        self.watchers: list[Callable[[], None]] = []
        self.submitted: list[tuple[str, str]] = []  # (node, operation)
        self.written: list[int] = []  # revisions of `put`
        self.leader: str | None = None
        self.members = [("a", "10.0.0.1:7471"), ("b", "10.0.0.2:7471")]
        self.emits_registrations = False  # off, so that tests count only their own events
        self._apply = Apply(self.connection, self._run)
        self.version = VERSION  # of its entries
        self._log_index = 0
        self._operations: dict[str, Callable[..., Any]] = {
            "group.define": transitions.define,
            "group.join": membership.join,
            "group.enter": handing_over.enter,
            "group.declare": handing_over.declare,
            "group.keepalive": membership.keepalive,
            "group.leave": membership.leave,
            "group.expire": membership.expire,
            "group.checkpoint": completion.checkpoint,
            "group.advance": idle_floors.advance,
            "group.seek": groups.seek,
            "group.skip": group_control.skip,
            "hook.trigger": trigger,
            "hook.register": registering.register,
            "migrate": registering.migrate,
            "hook.enable": switches.enable,
            "hook.disable": switches.disable,
            "hook.forget": switches.forget,
            "hook.failing": failure_state.apply_report,
            "hook.long_waits": long_waits.record,
            "hook.settings": settings.change,
            "dlq.redrive": dead_letters.redrive,
            "replay.start": replays.start,
            "replay.step": replays.step,
            "put": _put,
            "publish": _publish,
        }

    @property
    def revision(self) -> int:
        return self._apply.revision

    def do(self, name: str, *arguments: Any) -> Any:
        """Apply one operation as one log entry."""
        self._log_index += 1
        now_ms = int(trio.current_time() * 1000)
        apply = self._apply
        apply.version = self.version
        first = apply.revision + 1
        apply.begin(self._log_index, now_ms, now_ms, apply.revision)
        with self.connection:
            result = self._operations[name](apply, *arguments)
            if name == "hook.register" and not self.emits_registrations:
                apply.begin(self._log_index, now_ms, now_ms, first - 1)
            if apply.packed_events:
                count = apply.revision + 1 - first
                batch = log.Batch.from_packed(
                    first, self._log_index, now_ms, apply.packed_events, count
                )
                log.append(self.connection, batch)
        for watcher in list(self.watchers):
            watcher()
        return result

    def put(self, key: str, value: bytes = b"v") -> int:
        self.written.append(int(self.do("put", key, value)))
        return self.written[-1]

    def set_leader(self, node: str | None) -> None:
        """Make `node` the leader. Connected nodes learn of it immediately."""
        self.leader = node
        for watcher in list(self.watchers):
            watcher()

    def value(self, key: str) -> bytes | None:
        row = self.connection.execute("SELECT value FROM kv WHERE key = ?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def describe_group(self, handler: str) -> dict[str, Any]:
        """Describe the handler's group, adding the lowest floor of its partitions as `floor`."""
        described = group_reads.describe(self.connection, f"hook.{handler}")
        if described is None:
            return {"floor": -1}
        return {**described, "floor": min(p["floor"] for p in described["partitions"])}

    def dead_letters(self, handler: str) -> list[dict[str, Any]]:
        return group_reads.dead_letters(self.connection, f"hook.{handler}")

    def trim(self, up_to_revision: int) -> None:
        """Trim the log as a retention cap does. Each event must have been a separate entry."""
        self.connection.execute(
            "DELETE FROM event_batches WHERE first_revision <= ?", (up_to_revision,)
        )
        record_trim(self.connection, CAP, up_to_revision)

    def read(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        return log.read(self.connection, from_revision, events_max, bytes_max)

    async def expire_members(self) -> None:
        """Expire group members periodically, as the leader does."""
        while True:
            await trio.sleep(EXPIRE_SECONDS)
            deadline = membership.next_deadline(self.connection)
            if deadline is not None and deadline <= trio.current_time() * 1000:
                self.do("group.expire", int(trio.current_time() * 1000))

    def _run(self, name: str, arguments: Any) -> Any:
        if name == read_sets.CHECK:  # its keys have no revisions, so no read is stale
            return None
        if name not in ("put", "publish"):
            return Rejection("unknown_operation", f"{name} cannot be an effect")
        return self._operations[name](self._apply, *arguments)


class FakePort:
    """One node's view of the cluster."""

    def __init__(self, cluster: FakeCluster, node: str, seed: int = 0) -> None:
        self.cluster = cluster
        self.node = node
        self.cluster_id = CLUSTER_ID
        self.log = ListLog()
        self.evaluator = Evaluator()
        self.connected = trio.Event()
        self.connected.set()
        self.responses_to_lose = 0  # this many operations are applied but lose their response
        self.response_delay_s = 0.0  # delay between applying an operation and responding
        self.events_read = self.reads = 0
        self.labels: dict[str, str] = {}
        self.is_upgraded = False
        self.stale_leader: str | None = None  # the leader at the time of the disconnect
        self._stale: tuple[apsw.Connection, int] | None = None  # the state at the disconnect
        self._random = random.Random(seed)

    @property
    def connection(self) -> apsw.Connection:
        return self._stale[0] if self._stale else self.cluster.connection

    @property
    def revision(self) -> int:
        return self._stale[1] if self._stale else self.cluster.revision

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        await self.connected.wait()
        await trio.sleep(APPLY_SECONDS)
        await self.connected.wait()
        self.cluster.submitted.append((self.node, name))
        result = self.cluster.do(name, *arguments)
        if self.response_delay_s:
            await trio.sleep(self.response_delay_s)
        if self.responses_to_lose:
            self.responses_to_lose -= 1
            raise Unavailable
        return result

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        found = self.cluster.read(from_revision, events_max, bytes_max)
        found = [event for event in found if event.revision <= self.revision]
        self.events_read += len(found)
        self.reads += 1
        return found

    def members(self) -> list[tuple[str, str]]:
        return self.cluster.members

    def is_connected(self, node: str) -> bool:
        return node != self.node

    def needs_long_leases(self) -> bool:
        return False

    def slow_nodes(self) -> set[str]:
        return self.cluster.slow_nodes

    def fetch_keys(self, keys: Sequence[str], is_local: bool, done: Callable[..., None]) -> None:
        done(None)

    async def read_keys(
        self, selectors: Sequence[tuple[str, bool]], keys_max: int, bytes_max: int
    ) -> list[list[tuple[str, bytes]]] | None:
        await trio.lowlevel.checkpoint()
        rows: list[Any] = self.connection.execute("SELECT * FROM kv ORDER BY key").fetchall()
        found = [
            [(k, bytes(value)) for k, value in rows if (k.startswith(key) if prefix else k == key)]
            for key, prefix in selectors
        ]
        sizes = [len(value) for each in found for _, value in each]
        return None if len(sizes) > keys_max or sum(sizes) > bytes_max else found

    def watch_applied(
        self, callback: Callable[[], None], needs_events: object = None
    ) -> Callable[[], None]:
        self.cluster.watchers.append(callback)
        return lambda: self.cluster.watchers.remove(callback)

    def monotonic_ms(self) -> int:
        return int(trio.current_time() * 1000)

    def record_hazard(self, handler: str, function: str, kind: str, message: str) -> None:
        """Do nothing: the log has it."""

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        """Ignore the notification."""

    def failing_for_ms(self, group: str, revision: int) -> int | None:
        return 0

    @property
    def entry_version(self) -> int:
        return self.cluster.version

    def elapsed_ms(self) -> int:
        return self.monotonic_ms()

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.monotonic_ms()

    def filter_view(self, handler: str, delivery: Delivery) -> Delivery | None:
        return delivery

    @property
    def is_leader(self) -> bool:
        leader = self.stale_leader if self._stale else self.cluster.leader
        return leader == self.node

    def random(self) -> float:
        return self._random.random()

    def disconnect(self) -> None:
        """Cut the node off from the cluster in both directions."""
        self.connected = trio.Event()
        copy = apsw.Connection(":memory:")
        with copy.backup("main", self.cluster.connection, "main") as backup:
            backup.step()
        self._stale = copy, self.cluster.revision
        self.stale_leader = self.cluster.leader

    def reconnect(self) -> None:
        self._stale = None
        self.connected.set()


def _put(
    apply: Apply, key: str, value: bytes, ttl_ms: None = None, expected_revision: int | None = None
) -> int | Rejection:
    if expected_revision is not None:
        return Rejection("revision_mismatch", f'key "{key}" has another revision')
    data = [value, 1, 1, 0, None]
    revision = apply.emit(events.KV_WRITE_COMMITTED, key, data, apply.meta)
    apply.connection.execute("INSERT OR REPLACE INTO kv VALUES(?, ?)", (key, value))
    return revision


def _publish(apply: Apply, topic: str, key: str | None, payload: bytes, *more: object) -> int:
    return apply.emit(topic, key, [payload, *more], apply.meta)
