"""etcd's guarantees for revisions and watches, with keys that both APIs write.

Watchers use the client of the etcd port. They read slowly, ask for progress, and restart as a
gateway does. At the end, everything that they got is compared with `HistoryModel`.

The cluster's *key history* serves these watches, and is on while a node declares an etcd port. As
in etcd, a range is `(key, end)`, and an empty end means a single key. A change is `[revision, key,
row, previous row, ...]`, and a row starts with the key, the value, the create and mod revisions and
the version. The result of an `etcd.` request starts with the revision.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import trio

from cluster.core.machine.operations import pack
from cluster.features.etcd.operations import declaration_of
from simulation.node.environment import Environment
from simulation.node.models import expect
from simulation.node.models.key_history import HistoryModel, ModelChange
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.events.etcd_watch import Watch, WatchStream
from tremula.errors import Compacted, TremulaError
from tremula.events.event import Event

NUMBER_FROM = 3_100  # each client number identifies a simulated host
PREFIX = "etcd/"
KEYS = [f"{PREFIX}{name}".encode() for name in ("a", "a/1", "a/2", "b", "b/1", "c")]
ALL = (PREFIX.encode(), b"etcd0")
RANGES = [ALL, (KEYS[0], b""), (KEYS[5], b""), (b"etcd/a/", b"etcd/a0"), (KEYS[2], KEYS[4])]
OPTIONS = [[], ["prev_kv"], ["prev_kv"], ["no_put"], ["no_delete", "prev_kv"]]
WATCHES_MAX = 4
WINDOW_BYTES = 600  # a few changes
STEP_S = 0.1


@dataclass(slots=True)
class Observed:
    """The responses that one watch has received."""

    key: bytes
    end: bytes
    start: int
    options: list[str]
    responses: list[tuple[int, list[Any]]] = field(default_factory=list)  # revision, changes
    compacted: int = 0

    @property
    def position(self) -> int:
        """Where an etcd client resumes: after the last event, or after the last progress."""
        if not self.responses:
            return self.start
        revision, changes = self.responses[-1]
        return int(changes[-1][0] if changes else revision) + 1

    def expected(self, model: HistoryModel, first: int, last: int) -> list[ModelChange]:
        """Return the changes from revision `first` to `last` that this watch must receive."""
        return [
            each if "prev_kv" in self.options else each._replace(prev=None)
            for each in model.changes
            if first <= each.revision <= last
            and self.key <= each.key < (self.end or self.key + b"\0")
            and ("no_delete" if each.kv is None else "no_put") not in self.options
        ]


class Etcd(ClientsWorkload):
    """Two writers that also read and compact, and two streams of watches."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, EtcdWriter, [NUMBER_FROM, NUMBER_FROM + 1])
        self.clients += self.create(Watcher, [NUMBER_FROM + 2, NUMBER_FROM + 3])
        self.model = HistoryModel(PREFIX)
        self.models = [self.model]
        self.revisions = [0]  # the revisions that writers have seen, in order
        self.reads: list[tuple[int, list[Any]]] = []
        self.watches: list[Observed] = []
        self.tasks += [self._declare_ports]

    async def _declare_ports(self) -> None:
        """Keep the history on, by declaring an etcd port for each member.

        A simulated node has no such port, so it withdraws the declaration whenever it starts.
        """
        max_age_ms = self.random.choice([3_000, 3_600_000])
        while True:
            if (node := self.world.any_node()) is not None:
                for name, *_ in node.machine.members:
                    if not declaration_of(node.machine.connection, name):
                        args = [name, "http://etcd", max_age_ms]
                        packed = pack(
                            client_id=0, request_seq=0, name="etcd.declare", args=args, actor=None
                        )
                        node.submit(packed, lambda result: None)
            await trio.sleep(STEP_S)

    def check(self, events: Sequence[Event]) -> None:
        for revision, rows in self.reads:
            found = [row[:5] for row in rows]
            expect(f"the keys at revision {revision}", found, self.model.rows_at(revision))
        for watch in self.watches:
            self._check_watch(watch)

    def _check_watch(self, watch: Observed) -> None:
        """Check that each response has exactly the new changes, in whole transactions."""
        name, first = f"the watch of {watch.key!r} from {watch.start}", watch.start
        delivered: set[int] = set()
        for revision, changes in watch.responses:
            if revision + 1 < first:
                raise Violation(f"{name} went back from revision {first - 1} to {revision}")
            expected = watch.expected(self.model, first, revision)
            found = [
                (at, key, kv and kv[:5], prev and prev[:5]) for at, key, kv, prev, _ in changes
            ]
            expect(f"{name} got up to {revision}", found, [each[:4] for each in expected])
            if delivered & (operations := {each.operation for each in expected}):
                raise Violation(f"{name} got a transaction in two responses, up to {revision}")
            delivered |= operations
            first = revision + 1
        if watch.compacted and not watch.position < watch.compacted <= self.model.floor:
            raise Violation(f"{name} was compacted to {watch.compacted} at {watch.position}")


class EtcdWriter(LoopingClient[Etcd]):
    """Writes through both APIs, reads at old and new revisions, and compacts."""

    async def operate(self, client: TrioClient) -> None:
        random, seen = self.random, self.workload.revisions
        keys = random.sample(KEYS, random.randint(1, 4))
        value = b"%x" % random.getrandbits(32)
        # The last two items are the lease, and whether to return the previous row.
        puts = [["put", key, value, 0, False] for key in keys]
        native = [
            ["put", key.decode(), value] if random.random() < 0.7 else ["delete", key.decode()]
            for key in random.choices(KEYS, k=len(keys))
        ]
        match random.randrange(12):
            case 0 | 1 | 2:
                await self._etcd(client, "etcd.txn", [], puts)
            case 3:
                await self._etcd(
                    client, "etcd.txn", [], [["delete", *random.choice(RANGES), False]]
                )
            case 4 | 5:
                await self.send(client, "txn", [], native, [])
            case 6:
                await self.send(client, "batch", native)
            case 7:
                await self.send(client, native[0][0], *native[0][1:])  # type: ignore[arg-type]
            case 8 if lease_id := (await self.send(client, "lease.grant", 500)).result:
                await self._etcd(client, "etcd.txn", [], [[*p[:3], lease_id, False] for p in puts])
                if random.random() < 0.5:
                    await self.send(client, "lease.revoke", lease_id)
            case 9 | 10:
                revision = random.choice([0, *seen[-5:]])
                if page := await self._etcd(client, "etcd.range", *ALL, {"revision": revision}):
                    self.workload.reads.append((revision or page[0], page[2]))
            case 11 if random.random() < 0.4:
                await self._etcd(client, "etcd.compact", random.choice(seen[-10:]))

    async def _etcd(self, client: TrioClient, name: str, *args: object) -> Any:
        """Send a request whose revision must not be below any that was seen before."""
        seen = self.workload.revisions
        before = seen[-1]
        if result := (await self.send(client, name, *args)).result:
            if result[0] < before:
                raise Violation(f"{name} returned revision {result[0]} after {before} was seen")
            seen.append(max(result[0], seen[-1]))
        return result


class Watcher(LoopingClient[Etcd]):
    """One stream of watches, which calls the `on_` methods with what it receives."""

    def __init__(self, world: Environment, number: int, random: Random, workload: Etcd) -> None:
        super().__init__(world, number, random, workload)
        self._open: dict[Watch, Observed] = {}
        self._unreleased: list[int] = []  # sizes of the responses that it has not read yet
        self._progress = -1
        self._is_open = self._is_paused = False

    async def run(self) -> None:
        """Watch until the faults are over and a progress report has covered all writes."""
        while not self.stopped:
            async with self.world.open_client(self.number, self.random) as client:
                await self.operate(client)

    async def operate(self, client: TrioClient) -> None:
        """Resume the watches on a new stream, as an etcd client does after a gateway restart."""
        random, resumed = self.random, list(self._open.values())
        self._open, self._unreleased, self._is_open, self._is_paused = {}, [], True, False
        stream = WatchStream(client.dispatcher, self, WINDOW_BYTES)
        for observed in resumed:
            self._add(stream, observed)
        read_share = random.choice([0.1, 1.0])
        while self._is_open and not self.stopped and (self.stopping or random.random() > 0.02):
            await trio.sleep(STEP_S * random.random())
            if self._is_paused:
                self._is_paused = False
                stream.open()
            while self._unreleased and (self.stopping or random.random() < read_share):
                stream.release(self._unreleased.pop(0))
            if self.stopping or random.random() < 0.2:
                stream.request_progress()
            if self.stopping:
                writers = (each for each in self.workload.clients if isinstance(each, EtcdWriter))
                is_last = self._progress >= self.workload.revisions[-1]
                self.stopped = is_last and all(each.stopped for each in writers)
            elif len(self._open) < WATCHES_MAX and random.random() < 0.3:
                past = random.choice(self.workload.revisions[-30:]) + 1
                start = random.choice([0, past, max(1, self.workload.model.floor)])
                observed = Observed(*random.choice(RANGES), start, random.choice(OPTIONS))
                self.workload.watches.append(observed)
                self._add(stream, observed)
            elif self._open and random.random() < 0.05:
                stream.cancel(watch := random.choice(list(self._open)))
                del self._open[watch]
        stream.close()

    def _add(self, stream: WatchStream, observed: Observed) -> None:
        # The watch resumes after its last change, so that response covers only up to there.
        if observed.responses and observed.responses[-1][1]:
            observed.responses[-1] = observed.position - 1, observed.responses[-1][1]
        watch = Watch(stream, 0, observed.key, observed.end, observed.position, observed.options)
        self._open[watch] = observed
        stream.add(watch)

    def on_created(self, watch: Watch, revision: int) -> None:
        observed = self._open[watch]
        observed.start = observed.start or revision + 1

    def on_changes(self, watch: Watch, revision: int, changes: list[Any], size: int) -> bool:
        if self.random.random() < 0.05:  # as the port does when its backlog is full
            self._is_paused = True
            return False
        self.record(f"{watch.key!r} up to {revision}: {changes}")
        if sum(self._unreleased) >= WINDOW_BYTES:
            raise Violation(f"a watcher that does not read holds {sum(self._unreleased)} bytes")
        self._open[watch].responses.append((revision, changes))
        self._unreleased.append(size)
        return True

    def on_progress(self, revision: int) -> None:
        self._progress = revision
        for watch, observed in self._open.items():
            if watch.is_created:
                observed.responses.append((revision, []))

    def on_bookmark(self, revision: int) -> None:
        for watch, observed in self._open.items():
            if watch.is_created and watch.position == revision + 1:
                observed.responses.append((revision, []))

    def on_end(self, watch: Watch | None, error: TremulaError) -> None:
        self.record(f"a watch ends: {error.code}")
        if watch is not None and isinstance(error, Compacted):
            self._open.pop(watch).compacted = error.first_revision
        elif error.code in ("etcd_off", "closed"):
            self._is_open = False
        else:
            raise Violation(f"a watch failed: {error!r}")
