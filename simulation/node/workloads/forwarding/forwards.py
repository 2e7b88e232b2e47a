"""Forwarding to another cluster, checked against the guarantees in docs/reference/forwarding.md.

Each transaction on the remote cluster advances a handler's position. The model derives from the log
what the transaction must contain: exactly the events or changes between the old and the new
position.

Three handlers forward to a fake cluster (remote_cluster.py): `EVENTS` sends published events,
`AUDIT` sends deletions as events, and `KEYS` mirrors the keys below `PREFIX` after an initial copy.
A *position* is a key in the remote cluster. It holds the last forwarded revision and, during a
copy, the key at which to resume. An event's *path* lists the clusters that it has passed through.
The remote cluster is named `elsewhere`, and nothing that came from there may be sent back.
"""

import json
from collections.abc import Sequence
from random import Random
from typing import Any, Final

import trio

from cluster.features.forwarding.handler import Forwarder as Runner
from hooks.configuration.definition import HandlerType
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.node.workloads.forwarding.remote_cluster import (
    POISON,
    Commit,
    RemoteClient,
    RemoteCluster,
)
from simulation.node.workloads.handler_checks import WRITES
from simulation.node.workloads.health import wait_until
from simulation.true_time import EPOCH_MS
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.effects import Effect, delete, emit, publish, put
from tremula.events.event import VALUE_OR_PAYLOAD, Event, ReplayData, WriteData
from tremula.runtime.loading.registry import Registry
from tremula.values.units import as_duration

NUMBER: Final = 1_600  # each client number identifies a simulated host
EVENTS, AUDIT, KEYS = "forward", "forward-audit", "mirror"
DELETES, REPLAYED = "hooks.kv.delete_committed", "hooks.group.event_replayed"
ORIGIN, PATH = "tremula-origin", "tremula-path"
POSITIONS: Final = "tremula/forwarded/"
PREFIX: Final = "site/"
PAGE_KEYS: Final = 2
"""Far below the default of 256, so that a copy has several pages and is often resumed."""
HIDDEN: Final = "site/hidden"
"""A key whose values the log does not capture."""
REMOTE_ORIGIN_KEY: Final = "site/theirs"
"""A key whose changes come from the remote cluster."""
DAMAGED, REMOTE_ONLY_KEY = "site/damaged", "site/only-there"
COMMON: Final = """
type = "forward"
target_cluster = "elsewhere.example:7470"
timeout = "2s"
"""
TABLES: Final = f"""
[[hooks.capture]]
prefix = "{HIDDEN}"
mode = "hash"

[[hooks.handlers]]
name = "{EVENTS}"
pattern = "exports.>"
start = "earliest"
target_topic = "east.>"
batch_max = 8
{COMMON}
[[hooks.handlers]]
name = "{AUDIT}"
pattern = "{DELETES}"
start = "earliest"
target_topic = "audit"
{COMMON}
[[hooks.handlers]]
name = "{KEYS}"
keys = "{PREFIX}"
{COMMON}
"""


class Forwards(ClientsWorkload):
    """Runs the remote cluster and its operator, and checks every remote transaction."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Exporter, [NUMBER])
        self.remote = RemoteCluster(random, self._now_ms)
        self.written: set[tuple[str, bytes]] = set()  # every key and value sent locally
        self.is_reopened = False
        self._readings: set[int] = set()  # clock readings that handlers took

    def _now_ms(self) -> int:
        return EPOCH_MS + self.world.options.clocks_off_ms + int(trio.current_time() * 1000)

    def register(self, machine: Machine, registry: Registry) -> None:
        """Configure the three handlers on a node, and connect them to the fake cluster."""

        async def connect(settings: object) -> Any:
            return RemoteClient(self.remote)

        def read_clock() -> int:
            self._readings.add(self._now_ms())
            return self._now_ms()

        machine.handlers += TABLES
        registry.built_in[HandlerType.FORWARD] = Runner(connect, read_clock, PAGE_KEYS)

    def begin(self, nursery: trio.Nursery) -> None:
        """See `Workload`."""
        super().begin(nursery)
        self.remote.nursery = nursery
        self.remote.put(REMOTE_ONLY_KEY, b"stays")
        nursery.start_soon(self._operate_remote)

    async def _operate_remote(self) -> None:
        """Start late, so that the initial copy finds keys, then close the mirror for a while."""
        remote, random = self.remote, self.random
        await trio.sleep(random.uniform(1.0, 2.0))
        remote.is_reachable = True
        await trio.sleep(random.uniform(2.0, 4.0))
        for key in [key for key in remote.keys if key.endswith(f"/{KEYS}")]:
            remote.put(key, b"closed\n")
            await trio.sleep(0.7)
            await wait_until(lambda: not remote.in_flight)  # a request may predate the key
            del remote.keys[key]
        self.is_reopened = True

    def stop(self) -> None:
        """Let the client stop by itself, after it has requested a final comparison of the keys."""
        self.remote.is_reliable = True

    def is_done(self) -> bool:
        """Return whether all events are forwarded, and the keys without a TTL are mirrored."""
        node, log = self.world.any_node(), self.world.archive.events
        if node is None or not super().is_done():
            return False
        for handler in (EVENTS, AUDIT, KEYS):
            entry = self.remote.keys.get(f"{POSITIONS}{node.cluster_id}/{handler}")
            if _expected_forwards(handler, log, _revision(entry and entry.value), len(log)):
                return False
        persistent: list[Any] = node.machine.connection.execute(
            "SELECT key, value FROM kv WHERE key GLOB ? AND expires_ms IS NULL", (f"{PREFIX}*",)
        ).fetchall()
        remote = {key: (entry.value, entry.expires_ms) for key, entry in self.remote.keys.items()}
        return all(
            remote.get(key) == (value, None)
            for key, value in persistent
            if key != REMOTE_ORIGIN_KEY
        )

    def check(self, events: Sequence[Event]) -> None:
        """Check that each remote transaction is a page of a copy, or has exactly the due events."""
        node = self.world.final_node()
        cluster_id = str(node.cluster_id)
        is_first_copy = False
        for commit in self.remote.commits:
            handler = commit.position_key.removeprefix(f"{POSITIONS}{cluster_id}/")
            if commit.before == b"closed\n":
                raise Violation(f"{handler} wrote to a cluster that has closed the forward")
            first, last = _revision(commit.before), _revision(commit.after)
            # A page of a copy creates the position, or leaves its revision unchanged.
            if handler == KEYS and (commit.before is None or first == last):
                self._check_copy(commit)
                is_first_copy = is_first_copy or commit.before is None
                if is_first_copy and b" " not in commit.after:  # no key is left to resume at
                    is_first_copy = False
                    _check_first_copy(commit, events)
                continue
            due = _expected_forwards(handler, events, first, last)
            if len(commit.effects) != len(due) or last <= first:
                what = "too few" if len(commit.effects) < len(due) else "twice or needlessly"
                raise Violation(
                    f"{handler} forwarded {what} from {first} to {last}: {commit.effects}"
                )
            matches = self._is_change if handler == KEYS else _is_publication
            for effect, (event, is_replayed) in zip(commit.effects, due, strict=True):
                if not matches(effect, event, is_replayed, commit, cluster_id):
                    raise Violation(f"{handler} forwarded {event} as {effect} ({commit.cause})")
        if REMOTE_ONLY_KEY not in self.remote.keys:
            raise Violation(f"{KEYS} deleted a key that only the other cluster has")

    def _check_copy(self, commit: Commit) -> None:
        """Check that a page of a copy contains only known writes."""
        for effect in commit.effects:
            key = str(effect.arguments[0])
            is_known = effect.name == "delete" or effect.arguments[:2] in self.written
            if not is_known or not key.startswith(PREFIX):
                raise Violation(f"{KEYS} copied an unknown key or value: {effect}")

    def _is_change(
        self, effect: Effect, event: Event, is_replayed: bool, commit: Commit, cluster_id: str
    ) -> bool:
        """Return whether an effect applies an event's change to the remote cluster."""
        key, arguments = str(event.key), effect.arguments
        if arguments[0] != key or commit.cause.split() != [PATH, *_path(event), cluster_id]:
            return False
        # For a replay, or a value that is not in the log, a newer value may be sent.
        if is_replayed or (event.topic == WRITES and event.value is None):
            newer = _values_since(self.world.archive.events, event, commit)
            return effect.name == "delete" or newer is None or arguments[1] in newer
        if event.value is None:
            return effect == delete(key)
        expires_ms, ttl_ms = event.data[WriteData.EXPIRES_MS], arguments[-2]
        if expires_ms is None:
            return effect == put(key, event.value)
        if effect.name == "delete":
            return bool(expires_ms <= commit.sent_ms)
        is_remaining_ttl = isinstance(ttl_ms, int) and expires_ms - ttl_ms in self._readings
        return is_remaining_ttl and arguments[1] == event.value


def _check_first_copy(commit: Commit, log: Sequence[Event]) -> None:
    """Check the last page of an initial copy. Its pages may show newer values than its position."""
    changes = [each for each in log if _is_mirrored(each) and each.key != DAMAGED]
    done = _revision(commit.after)
    for key, event in {str(each.key): each for each in changes if each.revision <= done}.items():
        since = [each for each in changes if each.key == key and each.revision >= event.revision]
        is_persistent = all(
            each.value is not None and each.data[WriteData.EXPIRES_MS] is None for each in since
        )
        if is_persistent and commit.values.get(key) not in [each.value for each in since]:
            raise Violation(f"the first copy of {KEYS} left out {key}")


def _values_since(log: Sequence[Event], event: Event, commit: Commit) -> list[bytes | None] | None:
    """Return the values that an event's key has had since the old position of a commit, or None
    if the log does not have them."""
    if event.key == HIDDEN:
        return None
    changes = [each for each in log if each.key == event.key and _is_mirrored(each)]
    first = sum(each.revision <= _revision(commit.before) for each in changes)
    return [each.value for each in changes[max(first - 1, 0) :]]


def _revision(position: bytes | None) -> int:
    return int((position or b"0").split()[0])


def _is_mirrored(event: Event) -> bool:
    return event.topic.startswith("hooks.kv.") and str(event.key).startswith(PREFIX)


def _path(event: Event) -> list[str]:
    """Return the clusters that an event or a change passed through before this one."""
    if event.is_system:
        cause = str(event.causation_id).split()
        return cause[1:] if cause[0] == PATH else []
    return event.headers.get(PATH, "").split()


def _expected_forwards(
    handler: str, log: Sequence[Event], first: int, last: int
) -> list[tuple[Event, bool]]:
    """Return what a handler must forward after revision `first` up to `last`, and whether each
    is a replay."""
    found = []
    for event in log[first:last]:
        is_replayed = event.topic == REPLAYED and event.data[ReplayData.GROUP] == f"hook.{handler}"
        original = log[event.data[ReplayData.REVISION] - 1] if is_replayed else event
        if handler == EVENTS:
            is_due = original.topic.startswith("exports.") and "elsewhere" not in _path(original)
        elif handler == AUDIT:
            is_due = original.topic == DELETES and not str(original.key).startswith(POSITIONS)
        else:
            is_change = original.topic in (WRITES, DELETES) and _is_mirrored(original)
            is_due = is_change and "elsewhere" not in _path(original)
        if is_due:
            found.append((original, is_replayed))
    return found


def _is_publication(
    effect: Effect, event: Event, is_replayed: bool, commit: Commit, cluster_id: str
) -> bool:
    """Return whether an effect publishes an event in the form that the remote cluster expects."""
    origin = f"{cluster_id}-{event.revision}"
    if event.is_system:
        body: Any = effect.arguments[2]
        headers = {ORIGIN: origin, PATH: cluster_id}
        return json.loads(body)["key"] == event.key and effect == publish(
            "audit", body, key=event.key, content_type="application/json", headers=headers,
            message_id=origin,
        )  # fmt: skip
    if event.causation_id == PATH:  # forwarded here, not copied by an application
        origin = event.headers[ORIGIN]
    headers = {**event.headers, ORIGIN: origin, PATH: " ".join([*_path(event), cluster_id])}
    headers.pop("reply-until", None)
    return commit.cause == PATH and effect == publish(
        f"east.{event.topic}", event.payload, key=event.key, content_type=event.content_type,
        headers=headers, message_id=None if is_replayed else origin,
        schema_version=event.schema_version,
    )  # fmt: skip


class Exporter(LoopingClient[Forwards]):
    """Publishes, writes and replays, sometimes posing as another cluster's forwarding handler."""

    _count = 0

    async def operate(self, client: TrioClient) -> None:
        workload, random = self.workload, self.random
        if not self._count:
            first = [self._put(key) for key in (DAMAGED, f"{PREFIX}z", "sites")]
            await self.call("write the first keys", client.txn([], first))
        elif workload.remote.is_reliable and workload.is_reopened:
            await self._repair(client)
        elif random.random() < 0.15:
            await self._replay(client)
        else:
            cause = random.choice(
                (None, None, None, PATH, f"{PATH} west", f"{PATH} west elsewhere")
            )
            effects = [self._draw(cause) for _ in range(random.randint(2, 5))]
            sending = client if cause is None else client.with_meta(causation_id=cause)
            await self.call(f"export, caused by {cause}", sending.txn([], effects))
            await trio.sleep(0.1)

    def _put(self, key: str, ttl_ms: int | None = None) -> Effect:
        self._count += 1
        self.workload.written.add((key, b"%d" % self._count))
        return put(key, b"%d" % self._count, ttl=as_duration(ttl_ms))

    def _draw(self, cause: str | None) -> Effect:
        """Draw a write or an event. `cause` makes it look forwarded from other clusters."""
        random, chance = self.random, self.random.random()
        if cause is not None and cause.endswith("elsewhere"):
            return self._put(REMOTE_ORIGIN_KEY)
        if cause == f"{PATH} west" or (cause is None and chance < 0.5):
            key = random.choice((f"{PREFIX}a", f"{PREFIX}b", HIDDEN, "sites", f"{POSITIONS}x/y"))
            if random.random() < 0.3 and cause is None:
                return delete(key)
            return self._put(key, random.choice((None, None, 200, 3_000)))
        self._count += 1
        topic, payload = random.choice(("exports.a", "exports.b.c")), b"\xff%d" % self._count
        if cause == PATH or chance < 0.6:
            path = random.choice(("west", "north west", "elsewhere west"))
            return publish(topic, payload, headers={ORIGIN: f"west-{self._count}", PATH: path})
        if chance < 0.7:
            return emit(topic, payload, reply_within="100ms")
        if chance < 0.73:
            return publish(topic, POISON)
        return publish(
            topic, payload, key=random.choice(("a", "b")), content_type="image/png",
            headers={"number": str(self._count)}, schema_version="2",
        )  # fmt: skip

    async def _replay(self, client: TrioClient) -> None:
        handler, log = self.random.choice((EVENTS, KEYS)), self.world.archive.events
        due = [
            each
            for each, _ in _expected_forwards(handler, log, 0, len(log))
            if each.data[VALUE_OR_PAYLOAD] != POISON
        ]
        if due:
            revision = self.random.choice(due).revision
            request = client.request("replay.start", [f"hook.{handler}", revision, revision])
            await self.call(f"replay {revision} to {handler}", request)

    async def _repair(self, client: TrioClient) -> None:
        """Corrupt a key in the remote cluster, and make the mirror compare all keys."""
        remote = self.workload.remote
        entry = remote.keys.get(DAMAGED)
        if entry is None or self.random.random() < 0.5:
            remote.put(DAMAGED, b"damaged")
        else:
            remote.put(DAMAGED, entry.value or b"", ttl_ms=60_000)
        request = client.hooks.trigger(WRITES, key=PREFIX)
        self.stopping = (await self.call("compare all keys", request)).is_ok
