"""etcd watches between a node's client port and their client: cost, memory, limits and grants."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from cluster.core.machine.access import secrets
from cluster.core.machine.key_history import history
from cluster.core.machine.operations import pack
from cluster.features.etcd import watches
from cluster.features.etcd.watch_stream import ServedWatches
from tests.cluster.served_node import ERROR, Port, served
from tests.harness.waiting import until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.client.api.events.etcd_watch import WINDOW_BYTES, Watch, WatchStream
from tremula.errors import Compacted, Forbidden, LimitExceeded, TremulaError, Unauthorized

TOKEN = secrets.generate_token(bytes)


class Watcher:
    """A stream of watches that records what it gets."""

    def __init__(self, client: TrioClient, *, reads: bool = True) -> None:
        self.responses: list[tuple[int, list[Any]]] = []  # watch id, changes
        self.progress: list[int] = []
        self.ended: dict[int | None, TremulaError] = {}
        self.reads = reads
        self.unreleased = 0
        self.stream = WatchStream(client.dispatcher, self)

    def add(
        self, key: bytes, end: bytes = b"", start: int = 0, *options: str, id: int = 0
    ) -> Watch:
        self.stream.add(watch := Watch(self.stream, id, key, end, start, list(options)))
        return watch

    async def sync(self) -> list[list[bytes]]:
        """Wait until the node has sent everything, and return the keys of each response."""
        count = len(self.progress)
        self.stream.request_progress()
        await until(lambda: len(self.progress) > count)
        return [[change[1] for change in changes] for _, changes in self.responses]

    def on_created(self, watch: Watch, revision: int) -> None: ...
    def on_bookmark(self, revision: int) -> None: ...

    def on_changes(self, watch: Watch, revision: int, changes: list[Any], size: int) -> bool:
        self.responses.append((watch.id, changes))
        if self.reads:
            trio.lowlevel.current_trio_token().run_sync_soon(self.stream.release, size)
        else:
            self.unreleased += size
        return True

    def on_progress(self, revision: int) -> None:
        self.progress.append(revision)

    def on_end(self, watch: Watch | None, error: TremulaError) -> None:
        self.ended[watch and watch.id] = error


def commit(port: Port, *operations: list[Any]) -> list[Any]:
    """Apply operations in one tick, and return their results."""
    results: list[Any] = []
    for name, *args in operations:
        port.node.submit(pack(0, 0, name, args, "test"), results.append)
    port.node.tick()
    return results


@asynccontextmanager
async def connected(*grants: str) -> AsyncIterator[tuple[Port, TrioClient]]:
    """Serve a node with the key history on, and connect, with a token if there are grants."""
    async with served() as port:
        commit(port, ["etcd.declare", "a", "http://127.0.0.1:2379"])
        if grants:
            commit(port, ["access.create", "admin", "0" * 12, bytes(32), ["admin"], [], 0])
            commit(port, ["access.create", "t", *(secrets.parse_token(TOKEN) or ()), grants, [], 0])
        options = ClientOptions(token=TOKEN if grants else None)
        async with open_trio_client(f"127.0.0.1:{port.port}", options=options) as client:
            yield port, client


async def test_a_write_reads_the_history_only_for_its_watches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A thousand other watches stay idle, and do not use up the connection's subscriptions."""
    async with connected() as (port, client):
        watcher, reads, read = Watcher(client), [], history.read
        for number in range(1_000):
            watcher.add(b"%04d/" % number, b"%04d0" % number, id=number)
        await watcher.sync()
        monkeypatch.setattr(history, "read", lambda *args: reads.append(args) or read(*args))
        commit(port, ["put", "0007/a", b"1"], ["put", "0008", b"1"], ["put", "z", b"1"])
        assert await watcher.sync() == [[b"0007/a"]]
        assert len(reads) == 1
        async with client.subscribe("hooks.kv.>", "earliest") as events:
            assert (await anext(events)).key == "0007/a"
        watcher.stream.close()
        await until(lambda: not port.server.components[ServedWatches].held)
        assert not port.server.components[ServedWatches].index


async def test_a_watcher_that_does_not_read_holds_one_window_and_loses_nothing() -> None:
    """The window is shared by all watches of the stream, and survives a reconnect."""
    async with connected() as (port, client):
        slow, fast = Watcher(client, reads=False), Watcher(client)
        for number in range(10):
            slow.add(b"k", id=number)
        fast.add(b"k")
        await slow.sync()
        await fast.sync()
        revisions = [commit(port, ["put", "k", bytes(50_000)])[0] for _ in range(20)]
        await fast.sync()
        for caller in port.server.connections:
            caller.session.close()
        await fast.sync()
        assert WINDOW_BYTES <= slow.unreleased < WINDOW_BYTES + 60_000
        slow.reads = True
        slow.stream.release(slow.unreleased)
        await slow.sync()
        for number in range(10):
            changes = [c for watch_id, each in slow.responses if watch_id == number for c in each]
            assert [change[0] for change in changes] == revisions


async def test_an_operation_of_several_megabytes_arrives_in_one_piece() -> None:
    """The node reads it for one stream at a time, and sends it in several turns."""
    async with connected() as (port, client):
        keys = [f"k{number}" for number in range(6)]
        commit(port, *(["put", key, bytes(1 << 19)] for key in keys))
        closed, *others = [Watcher(client) for _ in range(3)]
        for watcher in (closed, *others):
            watcher.add(b"k", b"\0", 0, "prev_kv")
            await watcher.sync()
        commit(port, ["batch", [["delete", key] for key in keys]])
        assert port.server.streams.events_delivered == len(keys)
        assert port.server.components[ServedWatches].unsent
        closed.stream.close()
        for watcher in others:
            assert await watcher.sync() == [[key.encode() for key in keys]]


async def test_catching_up_takes_bounded_steps_and_delays_no_other_watch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each turn of the event loop reads a few hundred rows, also if none of them matches."""
    async with connected() as (port, client):
        first, *_ = commit(port, *(["put", f"a{n}", b""] for n in range(3_000)), ["put", "b", b""])
        lagging, live, keys, read = Watcher(client), Watcher(client), [], history.read
        live.add(b"live")
        await live.sync()

        def record(*args: Any) -> Any:
            keys.append(args[2])
            if len(keys) == 1:
                trio.lowlevel.current_trio_token().run_sync_soon(commit, port, ["put", "live", b""])
            return read(*args)

        monkeypatch.setattr(history, "read", record)
        lagging.add(b"b", b"c", first)
        assert await lagging.sync() == [[b"b"]]
        assert len(keys) > 3_000 // port.server.limits.events_per_turn
        assert b"live" in keys[:-1]


async def test_compaction_ends_a_new_watch_below_it_but_no_watch_that_keeps_up() -> None:
    """That holds even if the node applies the writes and the compaction in one tick."""
    async with connected() as (port, client):
        watcher = Watcher(client)
        watcher.add(b"k")
        watcher.add(b"quiet", id=1)
        await watcher.sync()
        first = port.node.machine.revision + 1
        commit(port, ["put", "k", b"1"], ["put", "k", b"2"], ["etcd.compact", first + 1])
        watcher.add(b"k", b"", first, id=2)
        watcher.add(b"k", b"", first + 1, id=3)
        await watcher.sync()
        assert [(at, len(changes)) for at, changes in watcher.responses] == [(0, 2), (3, 1)]
        ((watch_id, error),) = watcher.ended.items()
        assert isinstance(error, Compacted)
        assert (watch_id, error.first_revision) == (2, first + 1)


async def test_progress_waits_for_a_watch_that_starts_in_the_future() -> None:
    """Its client would otherwise resume before the start."""
    async with connected() as (port, client):
        (revision,) = commit(port, ["put", "k", b"1"])
        watcher = Watcher(client)
        watch = watcher.add(b"k", b"", revision + 3)
        watcher.stream.request_progress()
        await until(lambda: watch.is_created)
        for _ in range(2):
            await client.put("other", b"")
        await until(lambda: watcher.progress == [revision + 2])


async def test_a_watch_needs_a_grant_for_its_range_for_as_long_as_it_runs() -> None:
    """A narrower grant ends one watch, and a revocation the stream, before the next change."""
    async with connected("keys.read:a/", "keys.read:b/") as (port, client):
        watcher = Watcher(client)
        for number, keys in enumerate(
            [(b"a/", b"a0"), (b"b/", b"b0"), (b"a/", b"\0"), (b"c", b"")]
        ):
            watcher.add(*keys, id=number)
        await watcher.sync()
        puts = (["put", key, b""] for key in ("a/1", "b/1", "c"))
        commit(port, ["access.change", "t", ["keys.read:a/"]], *puts)
        await until(lambda: 1 in watcher.ended)
        assert await watcher.sync() == [[b"a/1"]]
        commit(port, ["token.revoke", "t"], ["put", "a/2", b""])
        await until(lambda: None in watcher.ended)
        kinds = {watch_id: type(error) for watch_id, error in watcher.ended.items()}
        assert kinds == {1: Forbidden, 2: Forbidden, 3: Forbidden, None: Unauthorized}
        assert len(watcher.responses) == 1


async def test_a_watch_above_the_limit_is_refused_until_another_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A stream counts as one watch. A watch for a stream that is not open is malformed."""
    monkeypatch.setattr(watches, "ETCD_WATCHES_MAX", 3)
    async with connected() as (port, client):
        watcher = Watcher(client)
        findings = port.server.components[ServedWatches].findings
        assert not list(findings())
        first, *_ = [watcher.add(b"k", id=number) for number in range(3)]
        await watcher.sync()
        watcher.stream.cancel(first)
        watcher.add(b"k", id=3)
        await watcher.sync()
        assert {at: type(error) for at, error in watcher.ended.items()} == {2: LimitExceeded}
        assert ["a connection has" in each.detail for each in findings()] == [True]
        status, error = await (await port.open()).request(1, "etcd.watch", b"k", b"", 0, 7)
        assert (status, error[1]) == (ERROR, "malformed")
