"""The task that maintains a node's event index, and the index file."""

import io
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import apsw
import msgpack
import pytest
import trio
from trio.testing import MockClock

from cluster.core.storage import indexing
from cluster.core.storage.indexing import POLL_INTERVAL_S, RETRY_S, EventIndex
from cluster.core.system.logs import NodeLog
from pubsub import log
from pubsub.index import event_index, event_query
from pubsub.index.event_index import RunSource
from pubsub.index.event_query import Filter, RecentSource
from pubsub.index.event_terms import RUN_EVENTS, RecentIndex
from pubsub.log import Columns
from tests.harness.waiting import until
from tremula.events.topics import Pattern
from tremula.limits.events import INDEX_LAG_EVENTS_MAX


class FakeLog:
    """An event log in memory; one event for each entry."""

    def __init__(self, events: int = 0) -> None:
        self.connection = apsw.Connection(":memory:")
        self.connection.execute(log.SCHEMA)
        self.consumed = 0
        self.append(events)

    def append(self, events: int, first: int | None = None) -> None:
        """Append events whose keys contain their revisions."""
        following = first or self.revision + 1
        for revision in range(following, following + events):
            packed = msgpack.packb(["t", f"key-{revision}", [b"", None, None], None])
            batch = log.Batch.from_packed(revision, revision + 5, revision, [packed])
            log.append(self.connection, batch)

    def stream(self, count: int, topic: str, key: str | None, actor: str | None) -> int:
        """Append one entry of identical events, and return the first revision."""
        first = self.revision + 1
        meta = None if actor is None else [actor]
        packed = [msgpack.packb([topic, key, [b"", None, None], meta])] * count
        log.append(self.connection, log.Batch.from_packed(first, first + 5, first, packed))
        return first

    @property
    def revision(self) -> int:
        return log.last_revision(self.connection)

    @property
    def event_traffic(self) -> int:
        return self.revision + self.consumed

    @property
    def first_revision(self) -> int:
        return log.first_revision(self.connection)

    def count_after(self, revision: int) -> int:
        return max(0, self.revision - revision)

    def columns(self, from_revision: int, events_max: int, bytes_max: int) -> Columns | None:
        return log.columns(self.connection, from_revision, events_max, bytes_max)


async def run_inline(function: Callable[..., Any], *arguments: Any) -> Any:
    """Replace the worker thread, which the mock clock would not wait for."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


class IndexedLog:
    """An event index in a directory, with its event log."""

    def __init__(self, folder: Path, followed: FakeLog, cluster_id: str = "one") -> None:
        self.log = followed
        self.output = io.StringIO()
        node_log = NodeLog(self.output, node="a", level="info", format="text", wall_ms=lambda: 0)
        self.index = EventIndex(folder / "index.db", cluster_id, followed, run_inline, node_log)

    async def catch_up(self) -> None:
        """Wait until all events are indexed."""
        self.index.applied()
        await trio.sleep(POLL_INTERVAL_S)
        await until(lambda: not self.index.lag and not self.index._has_work())

    def find(self, key: str) -> list[int]:
        """Return the revisions of a key's events, using the index where it is available."""
        parts = self.index.open_view()
        try:
            page = event_query.query(
                self.log.connection, parts.sources, Filter(key=key), 1, 1 << 62,
                limit=10, bytes_max=1 << 20, examined_max=1 << 20,
            )  # fmt: skip
        finally:
            parts.close()
        return [event.revision for event in page.events]

    def all(self, **wanted: Any) -> tuple[list[int], list[int]]:
        """Return the matching revisions twice: with the index and without it."""
        parts = self.index.open_view()
        found = []
        for sources in (parts.sources, []):
            page = event_query.query(
                self.log.connection, sources, Filter(**wanted), 1, 1 << 62,
                limit=1 << 20, bytes_max=1 << 30, examined_max=1 << 20,
            )  # fmt: skip
            found.append([event.revision for event in page.events])
        parts.close()
        return found[0], found[1]

    def covered(self) -> int:
        """Return the last revision that readers can find in the index."""
        parts = self.index.open_view()
        parts.close()
        return max((source.last_revision for source in parts.sources), default=0)


async def run_index(indexed: IndexedLog, *steps: Callable[[], Any]) -> None:
    """Run the index task: let it catch up, and again after each step."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(indexed.index.run)
        await indexed.catch_up()
        for step in steps:
            step()
            await indexed.catch_up()
        nursery.cancel_scope.cancel()


async def test_entries_without_events_do_not_wake_the_index(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """An idle cluster still applies keepalives."""
    indexed = IndexedLog(tmp_path, FakeLog(5))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(indexed.index.run)
        await indexed.catch_up()
        await trio.sleep(1)
        indexed.index.applied()
        assert not indexed.index._changed.is_set()
        indexed.log.append(1)
        await indexed.catch_up()
        assert indexed.covered() == 6
        nursery.cancel_scope.cancel()


async def test_the_index_waits_for_disk_space(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Queries work without it, and the rest of the node needs the remaining space."""
    indexed = IndexedLog(tmp_path, FakeLog(50))
    indexed.index.may_grow = lambda: False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(indexed.index.run)
        await trio.sleep(20 * POLL_INTERVAL_S)
        assert indexed.index.lag == 50
        assert indexed.find("key-7") == [7]
        indexed.index.may_grow = lambda: True
        await indexed.catch_up()
        nursery.cancel_scope.cancel()
    indexed.index.close()


async def test_the_index_follows_the_log(tmp_path: Path, autojump_clock: object) -> None:
    """Applied events are found in the index, whether on disk or still in memory."""
    indexed = IndexedLog(tmp_path, FakeLog(3 * RUN_EVENTS + 10))
    await run_index(indexed, lambda: indexed.log.append(500))
    assert indexed.covered() == 3 * RUN_EVENTS + 510
    parts = indexed.index.open_view()
    kinds = [type(source) for source in parts.sources]
    parts.close()
    assert kinds == [RunSource, RunSource, RunSource, RecentSource]
    assert indexed.find(f"key-{RUN_EVENTS}") == [RUN_EVENTS]
    assert indexed.find(f"key-{3 * RUN_EVENTS + 400}") == [3 * RUN_EVENTS + 400]
    assert "key-0" not in indexed.output.getvalue()
    indexed.index.close()


async def test_a_restart_resumes_at_the_end_of_the_file(
    tmp_path: Path, autojump_clock: object
) -> None:
    """Only events that were indexed in memory are indexed again."""
    followed = FakeLog(2 * RUN_EVENTS + 10)
    first = IndexedLog(tmp_path, followed)
    await run_index(first)
    first.index.close()
    read: list[int] = []
    original = followed.columns

    def watched(from_revision: int, events_max: int, bytes_max: int) -> Columns | None:
        read.append(from_revision)
        return original(from_revision, events_max, bytes_max)

    followed.columns = watched  # type: ignore[method-assign]
    second = IndexedLog(tmp_path, followed)
    await run_index(second)
    assert min(read) == 2 * RUN_EVENTS  # the last indexed event, to verify it
    assert second.covered() == 2 * RUN_EVENTS + 10
    assert second.index.rebuilds == 0
    second.index.close()


@pytest.mark.parametrize("damage", ["removed", "nonsense", "flipped", "format", "empty"])
async def test_a_damaged_file_is_rebuilt(
    tmp_path: Path, autojump_clock: object, damage: str
) -> None:
    """No damage to the file changes a result or stops the node."""
    followed = FakeLog(2 * RUN_EVENTS)
    first = IndexedLog(tmp_path, followed)
    await run_index(first, lambda: followed.append(10))
    first.index.close()
    path = tmp_path / "index.db"
    if damage == "removed":
        path.unlink()
    elif damage == "empty":
        path.write_bytes(b"")
    elif damage == "nonsense":
        path.write_bytes(b"nonsense" * 1_000)
    elif damage == "format":
        connection = apsw.Connection(str(path))
        connection.pragma("user_version", 99)
        connection.close()
    else:
        content = bytearray(path.read_bytes())
        for offset in range(4_096, len(content), 4_096):
            content[offset + 2_000] ^= 1
        path.write_bytes(content)
    second = IndexedLog(tmp_path, followed)
    await run_index(second, lambda: followed.append(2 * RUN_EVENTS))
    for _ in range(3):  # a reader detects the corruption, and then the task rebuilds the index
        assert second.find("key-77") == [77]
        await run_index(second)
    assert second.covered() == followed.revision
    assert second.index.rebuilds == (0 if damage in ("removed", "empty") else 1)
    second.index.close()


async def test_a_damaged_write_ahead_file_is_not_read(
    tmp_path: Path, autojump_clock: object
) -> None:
    """Its pages may wait for a checkpoint for hours."""
    followed = FakeLog(2 * RUN_EVENTS)
    indexed = IndexedLog(tmp_path, followed)
    await run_index(indexed)
    assert indexed.covered() == followed.revision
    with (tmp_path / "index.db-wal").open("r+b") as wal:
        wal.seek(-100, 2)
        wal.write(b"?")
    assert indexed.covered() == 0
    assert indexed.find("key-77") == [77]
    await run_index(indexed, lambda: followed.append(1))
    assert indexed.index.rebuilds == 1
    assert indexed.covered() == followed.revision
    indexed.index.close()


@pytest.mark.parametrize("other", ["cluster", "log"])
async def test_a_foreign_index_is_rebuilt(
    tmp_path: Path, autojump_clock: object, other: str
) -> None:
    """The index stores its cluster id, and its last event is checked against the log."""
    followed = FakeLog(2 * RUN_EVENTS)
    first = IndexedLog(tmp_path, followed)
    await run_index(first, lambda: followed.append(10))
    first.index.close()
    if other == "cluster":
        second = IndexedLog(tmp_path, followed, "another")
    else:
        followed.connection.execute("UPDATE event_batches SET log_index = log_index + 1")
        second = IndexedLog(tmp_path, followed)
    await run_index(second)
    assert second.index.rebuilds == 1
    assert second.covered() == followed.revision
    second.index.close()


async def test_an_index_ahead_of_its_state_waits(tmp_path: Path, autojump_clock: object) -> None:
    """After a power loss the state may briefly lag. The index is kept, but not used yet."""
    first = IndexedLog(tmp_path, FakeLog(2 * RUN_EVENTS + 1))
    await run_index(first)
    first.index.close()
    behind = FakeLog(100)
    second = IndexedLog(tmp_path, behind)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(second.index.run)
        await trio.sleep(10 * POLL_INTERVAL_S)
        assert second.covered() == 0
        assert second.find("key-77") == [77]
        behind.append(3 * RUN_EVENTS)
        await second.catch_up()
        nursery.cancel_scope.cancel()
    assert second.covered() == behind.revision
    assert second.index.rebuilds == 0
    second.index.close()


async def test_a_snapshot_leaves_a_gap(tmp_path: Path, autojump_clock: object) -> None:
    """The log continues at a higher revision, and removed events leave the index."""
    followed = FakeLog(2 * RUN_EVENTS + 100)
    indexed = IndexedLog(tmp_path, followed)

    def install() -> None:
        followed.connection.execute("DELETE FROM event_batches")
        followed.append(2 * RUN_EVENTS, 10 * RUN_EVENTS)
        indexed.index.installed()

    await run_index(indexed, install)
    assert indexed.covered() == followed.revision
    parts = indexed.index.open_view()
    assert min(source.last_revision for source in parts.sources) >= 10 * RUN_EVENTS
    parts.close()
    assert indexed.find(f"key-{11 * RUN_EVENTS}") == [11 * RUN_EVENTS]
    assert indexed.find("key-5") == []
    indexed.index.close()


async def test_a_stream_is_not_read_again(tmp_path: Path, autojump_clock: object) -> None:
    """Of events reported as identical, only the last one of each run is read."""
    followed = FakeLog()
    indexed = IndexedLog(tmp_path, followed)
    original, read = followed.columns, 0

    def columns(from_revision: int, events_max: int, bytes_max: int) -> Columns | None:
        nonlocal read
        found = original(from_revision, events_max, bytes_max)
        read += len(found.revisions) if found is not None else 0
        return found

    followed.columns = columns  # type: ignore[method-assign]
    for _ in range(200):
        indexed.index.record_shared_terms(
            followed.stream(60, "t", None, "ann"), 60, ("t", None, ["ann"])
        )
    await run_index(indexed)
    assert indexed.covered() == 12_000
    assert read == 1, "they need no postings, so they fit in one run"
    assert indexed.all(actor="ann") == (list(range(1, 12_001)),) * 2
    assert indexed.all(actor="bob") == ([], [])
    indexed.index.close()
    again = IndexedLog(tmp_path, followed)
    await run_index(again)
    assert again.index.rebuilds == 0
    again.index.close()


@pytest.mark.parametrize("seed", range(6))
async def test_events_reported_as_identical_are_found(
    seed: int, tmp_path: Path, autojump_clock: object
) -> None:
    """Covers changing streams, interleaved events, unreported entries and retention."""
    random = Random(seed)
    followed = FakeLog()
    indexed = IndexedLog(tmp_path, followed)
    terms = [("t", None, "ann"), ("t", "k", "ann"), ("u", "k", None)]

    def write() -> None:
        stream = random.choice(terms)
        for _ in range(random.randrange(1, 120)):
            if random.random() < 0.05:
                stream = random.choice(terms)
            topic, key, actor = stream
            count = random.randrange(1, 40)
            if random.random() < 0.03:
                followed.append(count)
                continue
            first = followed.stream(count, topic, key, actor)
            if random.random() < 0.97:
                indexed.index.record_shared_terms(
                    first, count, (topic, key, None if actor is None else [actor])
                )
        if random.random() < 0.3:
            followed.connection.execute(
                "DELETE FROM event_batches WHERE first_revision + count < ?",
                (random.randrange(followed.revision),),
            )

    write()
    await run_index(indexed, *[write] * 6)
    for wanted in ({"actor": "ann"}, {"key": "k"}, {"pattern": Pattern("u")}):
        by_index, scanned = indexed.all(**wanted)
        assert by_index == scanned, wanted
    assert indexed.index.rebuilds == 0
    indexed.index.close()


@pytest.mark.slow
async def test_a_kill_in_the_middle_loses_nothing(tmp_path: Path, autojump_clock: object) -> None:
    """A copy of the files at any moment is a valid index."""
    followed = FakeLog(20 * RUN_EVENTS)
    indexed = IndexedLog(tmp_path, followed)
    copies: list[Path] = []
    original = indexed.index._step

    def step() -> None:
        original()
        if len(copies) < 40 and indexed.index.lag % 7 == 0:
            copy = tmp_path / f"copy-{len(copies)}"
            copy.mkdir()
            for name in ("index.db", "index.db-wal"):
                shutil.copy(tmp_path / name, copy / name)
            copies.append(copy)

    indexed.index._step = step  # type: ignore[method-assign]
    await run_index(indexed)
    indexed.index.close()
    assert len(copies) > 5
    for copy in copies:
        again = IndexedLog(copy, followed)
        await run_index(again)
        assert again.index.rebuilds == 0
        for revision in (1, RUN_EVENTS, RUN_EVENTS + 1, 17 * RUN_EVENTS):
            assert again.find(f"key-{revision}") == [revision]
        again.index.close()


@pytest.mark.slow
async def test_the_index_yields_to_a_busy_loop(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The index yields until it lags far behind, and then takes its share of time."""
    indexed = IndexedLog(tmp_path, FakeLog(INDEX_LAG_EVENTS_MAX // 2))

    async def others() -> None:
        while True:  # makes other tasks wake up late
            await trio.sleep(0.0004)
            autojump_clock.jump(2 * indexing.BUSY_LATE_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(others)
        nursery.start_soon(indexed.index.run)
        indexed.index.applied()
        await trio.sleep(20 * POLL_INTERVAL_S)
        assert indexed.index.lag > INDEX_LAG_EVENTS_MAX // 4
        indexed.log.append(2 * INDEX_LAG_EVENTS_MAX)
        await until(lambda: indexed.index.lag <= INDEX_LAG_EVENTS_MAX)
        nursery.cancel_scope.cancel()
    indexed.index.close()


async def test_the_index_yields_to_consumers(tmp_path: Path, autojump_clock: object) -> None:
    """A backlog that is being consumed quickly is indexed afterwards."""
    indexed = IndexedLog(tmp_path, FakeLog(5 * indexing.BUSY_EVENTS))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(indexed.index.run)
        lags = []
        for _ in range(20):
            indexed.log.consumed += 2 * indexing.BUSY_EVENTS
            await trio.sleep(POLL_INTERVAL_S / 2)
            lags.append(indexed.index.lag)
        assert set(lags) == {indexed.log.revision}
        await indexed.catch_up()
        nursery.cancel_scope.cancel()
    indexed.index.close()


async def test_a_failed_disk_write_is_retried(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full disk pauses the index, but never the node."""
    indexed = IndexedLog(tmp_path, FakeLog(3 * RUN_EVENTS))
    original = event_index.flush
    refusals = [apsw.FullError("database or disk is full")] * 2

    def flush(connection: apsw.Connection, recent: RecentIndex) -> int:
        if refusals:
            raise refusals.pop()
        return original(connection, recent)

    monkeypatch.setattr(event_index, "flush", flush)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(indexed.index.run)
        await trio.sleep(3 * RETRY_S)
        await indexed.catch_up()
        nursery.cancel_scope.cancel()
    assert indexed.covered() == 3 * RUN_EVENTS
    assert "has to wait" in indexed.output.getvalue()
    indexed.index.close()


@pytest.mark.slow
async def test_the_write_ahead_file_stays_small(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regular checkpoints move it into the database file."""
    monkeypatch.setattr(indexing, "CHECKPOINT_BYTES", 100_000)
    indexed = IndexedLog(tmp_path, FakeLog(60 * RUN_EVENTS))
    await run_index(indexed)
    assert os.stat(tmp_path / "index.db-wal").st_size < 1_000_000
    indexed.index.close()


@pytest.mark.parametrize("margin", [1, 100_000, 31 * 10**12])
async def test_the_index_crosses_the_gap_of_a_restore(
    tmp_path: Path, autojump_clock: MockClock, margin: int
) -> None:
    """Events on both sides are found, also when the gap spans multiples of 2**32."""
    followed = FakeLog(300)
    followed.append(300, first=301 + margin)
    indexed = IndexedLog(tmp_path, followed)
    await run_index(indexed)
    assert indexed.covered() == followed.revision
    for revision in (1, 300, 301 + margin, followed.revision):
        assert indexed.find(f"key-{revision}") == [revision]
