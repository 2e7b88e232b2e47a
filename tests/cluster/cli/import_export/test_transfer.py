"""Tests for imports: batching, key order, expiry, and resuming without duplicate writes."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from cluster.cli.import_export import progress as state
from cluster.cli.import_export.batches import BATCH_BYTES_MAX, batches
from cluster.cli.import_export.events import read_events
from cluster.cli.import_export.importer import Importer
from cluster.cli.import_export.lines import BadRecord
from cluster.cli.import_export.records import Record
from tremula.client import Entry
from tremula.limits.keys import TTL_MS_MAX

NOW_MS = 1_700_000_000_000


class Store:
    """An in-memory store that records every write and can fail after a given number of them."""

    def __init__(self, dies_after: int | None = None) -> None:
        self.values: dict[str, bytes] = {}
        self.ends: dict[str, int | None] = {}
        self.writes: list[str] = []
        self.in_flight = 0
        self.in_flight_max = 0
        self.dies_after = dies_after

    async def write(self, records: Sequence[Record]) -> None:
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight, self.in_flight_max)
        await trio.sleep(len(records[0].key) % 3)  # batches complete out of order
        for record in records:
            self.values[record.key] = record.value
            self.ends[record.key] = None if record.ttl_ms is None else NOW_MS + record.ttl_ms
            self.writes.append(record.key)
        self.in_flight -= 1
        if self.dies_after is not None and len(self.writes) >= self.dies_after:
            raise ConnectionError

    async def read(self, keys: Sequence[str]) -> list[Entry | None]:
        await trio.lowlevel.checkpoint()
        return [
            Entry(key, self.values[key], 1, 1, 1, self.ends[key]) if key in self.values else None
            for key in keys
        ]


def _records(count: int) -> list[Record]:
    return [Record(n + 1, f"k{'x' * (n % 3)}/{n}", b"%d" % n) for n in range(count)]


def test_batches_are_bounded_in_records_and_bytes() -> None:
    """A batch ends at the first limit it reaches, and an oversized record gets its own batch."""
    large = Record(9, "large", b"x" * (BATCH_BYTES_MAX + 1))
    result = list(batches([*_records(5), large, *_records(2)], FRESH, 3))
    assert [(batch.first, len(batch.records)) for batch in result] == [
        (0, 3),
        (3, 2),
        (5, 1),
        (6, 2),
    ]


def _bad_after(count: int) -> Iterator[Record]:
    yield from _records(count)
    raise BadRecord(count + 1, "broken")


async def test_records_before_an_invalid_line_are_written(autojump_clock: object) -> None:
    """An import writes everything before an invalid line and resumes there once it is fixed."""
    store, saved = Store(), list[state.ImportProgress]()
    with pytest.raises(BadRecord, match="line 11"):
        await _importer(store, FRESH, saved).run(_bad_after(10))
    assert (saved[-1].written, saved[-1].complete) == (10, False)
    result = await _importer(store, saved[-1], saved).run(_records(13))
    assert (result.written, saved[-1].written, saved[-1].complete) == (3, 13, True)


async def test_file_whose_beginning_changed_is_refused(autojump_clock: object) -> None:
    """Resuming fails if the records already written are no longer at the start of the file."""
    saved = list[state.ImportProgress]()
    await _importer(Store(), FRESH, saved).run(_records(10))
    progress = replace(saved[-1], complete=False)
    for changed in ([*_records(9), Record(10, "other", b"")], _records(9), _records(12)[1:]):
        with pytest.raises(state.ProgressMismatch, match="the first 10 records"):
            await _importer(Store(), progress, []).run(changed)


def _importer(
    store: Store,
    progress: state.ImportProgress,
    saved: list[state.ImportProgress],
    changed_only: bool = False,
) -> Importer:
    return Importer(
        store,
        progress,
        save=saved.append,
        wall_ms=lambda: NOW_MS,
        records_max=4,
        in_flight_max=3,
        changed_only=changed_only,
    )


FRESH = state.ImportProgress(cluster_id="c", size_bytes=1, modified_ns=1)


async def test_concurrent_batches_write_each_record_once(autojump_clock: object) -> None:
    """Each record is written once, batches run concurrently, and the final progress is complete."""
    store, saved = Store(), list[state.ImportProgress]()
    result = await _importer(store, FRESH, saved).run(_records(50))
    assert (result.records, result.written, result.unchanged) == (50, 50, 0)
    assert Counter(store.writes) == Counter(record.key for record in _records(50))
    assert store.in_flight_max == 3
    assert (saved[-1].complete, saved[-1].written) == (True, 50)


async def test_last_record_of_a_key_wins(autojump_clock: object) -> None:
    """The last record for a key wins, as batches that share a key never run concurrently."""
    records = [Record(n, "same" if n % 4 == 0 else f"o{n}", b"%d" % n) for n in range(40)]
    store = Store()
    await _importer(store, FRESH, []).run(records)
    assert store.values["same"] == b"36"


@pytest.mark.slow
@given(dies_after=st.integers(1, 60))
def test_resuming_writes_nothing_twice(dies_after: int) -> None:
    """Wherever an import is killed, the next run writes exactly the missing records."""
    store, saved = Store(dies_after), [FRESH]

    async def run(progress: state.ImportProgress) -> None:
        await _importer(store, progress, saved).run(_records(60))

    async def killed() -> None:
        try:
            await run(FRESH)
        except* ConnectionError:
            saved.pop()  # a killed process cannot do its final save

    trio.run(killed, clock=trio.testing.MockClock(autojump_threshold=0))
    store.dies_after = None
    trio.run(run, saved[-1], clock=trio.testing.MockClock(autojump_threshold=0))
    assert Counter(store.writes) == Counter(record.key for record in _records(60))


async def test_imported_key_keeps_its_expiry(autojump_clock: object) -> None:
    """Imported keys keep the expiry given in the file, and expired records are skipped."""
    day_ms = 86_400_000
    records = [
        Record(1, "service", b"up", expires_ms=NOW_MS + day_ms),
        Record(2, "dead", b"up", expires_ms=NOW_MS - 1),
        Record(3, "far", b"up", expires_ms=NOW_MS + 2 * TTL_MS_MAX),
        Record(4, "both", b"up", ttl_ms=5, expires_ms=NOW_MS - 1),
    ]
    store = Store()
    result = await _importer(store, FRESH, []).run(records)
    assert store.ends == {
        "service": NOW_MS + day_ms,
        "far": NOW_MS + TTL_MS_MAX,
        "both": NOW_MS + 5,
    }
    assert (result.records, result.written, result.expired) == (4, 3, 1)


async def test_changed_only_also_compares_the_expiry(autojump_clock: object) -> None:
    """With `changed_only`, a key with the same value but a different expiry counts as changed."""
    records = [
        Record(n, f"k{n}", b"same", ttl_ms) for n, ttl_ms in enumerate((None, 90_000, 90_000))
    ]
    store = Store()
    await _importer(store, FRESH, []).run(records)
    store.ends |= {"k0": NOW_MS + 90_000, "k1": NOW_MS + 89_000, "k2": None}
    store.writes.clear()
    result = await _importer(store, FRESH, [], changed_only=True).run(records)
    assert (store.writes, result.unchanged) == (["k0", "k2"], 1)


def test_record_identity_is_stable_across_releases() -> None:
    """The bytes hashed for the progress file are stable, so an interrupted import can
    resume."""
    assert Record(7, "é", b"xy", 5).identity == b"2 2 5 " + "éxy".encode()
    assert Record(7, "a", b"").identity == b"1 0 -1 a"
    (event,) = read_events(
        iter((' {"id": "1", "specversion": "1.0", "source": "s", "type": "t"}\n',))
    )
    assert event.identity == b'{"id": "1", "specversion": "1.0", "source": "s", "type": "t"}'


def test_state_file_round_trip(tmp_path: Path) -> None:
    """Saved progress can be loaded again and detects whether the input file has changed."""
    file = tmp_path / "in.ndjson"
    file.write_text("{}")
    fresh = state.resume(file, "c1")
    assert (fresh.written, fresh.complete) == (0, False)
    progress = replace(fresh, written=5, sent=9)
    state.save(file, progress)
    assert state.resume(file, "c1") == progress
    assert progress.matches_file(state.start(file, "c1"))
    os.utime(file, ns=(1, 1))
    assert not progress.matches_file(state.start(file, "c1"))


def test_state_of_another_import_is_refused(tmp_path: Path) -> None:
    """A progress file for another cluster, or one in an unknown format, is rejected."""
    file = tmp_path / "in.ndjson"
    file.write_text("{}")
    state.save(file, state.start(file, "c1"))
    with pytest.raises(state.ProgressMismatch, match="into cluster c1"):
        state.resume(file, "c2")
    state.save(file, replace(state.start(file, "c1"), complete=True))
    assert state.resume(file, "c2") == state.start(file, "c2")  # a finished import is not resumed
    state.progress_path(file).write_text("[]")
    with pytest.raises(state.ProgressMismatch, match="is not the state of an import"):
        state.resume(file, "c1")
