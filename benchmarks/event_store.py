"""Benchmark the event store at a million events.

This is not part of the test suite. It writes a log and indexes it in slices, as a node does, and
then runs queries. There are two data shapes: few keys, and a unique key for each event.
"""

import argparse
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import msgpack

from cluster.core.machine import state
from cluster.core.storage import indexing
from pubsub import log
from pubsub.index import event_index, event_query
from pubsub.index.event_merge import Merger
from pubsub.index.event_query import Filter
from pubsub.index.event_terms import RecentIndex
from tremula.events.topics import Pattern
from tremula.limits.events import QUERY_EXAMINED_MAX, TRACE_EXAMINED_MAX

PAGE_BYTES_MAX = 2 << 20
REPEATS = 20


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--batch", type=int, default=10, help="events of one log entry")
    parser.add_argument("--shape", choices=("few", "unique", "both"), default="both")
    args = parser.parse_args()
    for shape in ("few", "unique") if args.shape == "both" else (args.shape,):
        with tempfile.TemporaryDirectory() as folder:
            measure(Path(folder), shape, args.events, args.batch)


def measure(folder: Path, shape: str, events: int, batch: int) -> None:
    """Write, index and query one log of `events` events."""
    connection = state.open_state(folder / "state.db")
    fill(connection, shape, events, batch)
    size = (folder / "state.db").stat().st_size
    print(f"{shape} keys: {events:,} events in entries of {batch}, state.db {size / 1e6:.0f} MB")
    recent = build(folder, connection, events)
    reader = state.connect(folder / "state.db")
    run_queries(folder, reader, recent, events)
    print(f"  highest memory of the process {peak_memory_mb():.0f} MB")


def fill(connection: Any, shape: str, events: int, batch: int) -> None:
    """Append user events from 5 actors on 200 common topics and a rare one.

    The shape "few" uses 1,000 keys. With "unique", each event has its own key, and each chain of
    ten events shares a correlation id.
    """
    random = Random(1)
    payload = b"x" * 100
    connection.execute("BEGIN")
    for first in range(1, events + 1, batch):
        packed = []
        for revision in range(first, first + batch):
            topic = f"orders.kind-{random.randrange(200)}.changed"
            if revision % 100_000 == 77:
                topic = "audit.rare"
            key = f"key-{revision if shape == 'unique' else revision % 1000}"
            chain = revision // 10 * 10
            meta: list[Any] = [f"actor-{random.randrange(5)}"]
            if shape == "unique" and revision % 10:
                meta += [chain, revision - 1]
            packed.append(msgpack.packb([topic, key, [payload, None, None], meta]))
        log.append(connection, log.Batch.from_packed(first, first // batch + 2, first * 10, packed))
    connection.execute("COMMIT")
    state.checkpoint(connection)


def build(folder: Path, connection: Any, events: int) -> RecentIndex:
    """Build the index in slices, as the indexing task does, and print the timings."""
    index = indexing._connect(folder / "index.db")
    index.reserve_bytes(reserve=8)
    index.pragma("page_size", indexing.PAGE_BYTES)
    index.pragma("journal_mode", "WAL")
    event_index.create(index, "measured")
    merger, recent = Merger(index), RecentIndex(1)
    spent: dict[str, list[float]] = {"read": [], "add": [], "flush": [], "merge": []}
    before = peak_memory_mb()
    written = 0

    def timed(name: str, work: Callable[[], Any]) -> Any:
        started = time.process_time()
        result = work()
        spent[name].append(time.process_time() - started)
        return result

    while recent.last_revision < events or merger.has_work:
        if recent.last_revision < events:
            next_revision, limit = recent.last_revision + 1, indexing.STEP_EVENTS
            if not recent.can_add(next_revision):
                written += timed("flush", lambda: event_index.flush(index, recent))  # noqa: B023
                merger.on_flushed()
                recent = RecentIndex(next_revision)
                continue
            found = timed("read", lambda: log.columns(connection, next_revision, limit, 1 << 20))  # noqa: B023
            timed("add", lambda: recent.add(found))  # noqa: B023
        if merger.has_work:
            written += timed("merge", lambda: merger.step(1))
        if written > 500_000:
            written = 0
            indexing._checkpoint(folder / "index.db")
    total = sum(map(sum, spent.values()))
    parts = ", ".join(f"{name} {sum(times) / events * 1e6:.2f}" for name, times in spent.items())
    print(f"  indexing {total / events * 1e6:.2f} us of CPU per event ({parts}); {total:.1f} s")
    slices = sorted(each for times in spent.values() for each in times)
    medians = {name: median(times) * 1000 for name, times in spent.items()}
    print("  a slice:", ", ".join(f"{name} {ms:.2f} ms" for name, ms in medians.items()), end="; ")
    print(f"99.9 % below {slices[len(slices) * 999 // 1000] * 1000:.2f}", end=" ms, ")
    print(f"longest {slices[-1] * 1000:.2f} ms; memory grew by {peak_memory_mb() - before:.1f} MB")
    indexing._checkpoint(folder / "index.db")
    runs = event_index.runs(index)
    used = (index.pragma("page_count") - index.pragma("freelist_count")) * indexing.PAGE_BYTES
    file = (folder / "index.db").stat().st_size
    print(f"  index.db {used / 1e6:.1f} MB in use of {file / 1e6:.1f}, {len(runs)} runs")
    index.close()
    return recent


def run_queries(folder: Path, reader: Any, recent: RecentIndex, events: int) -> None:
    """Time queries for the newest 50 matching events, each with a new index connection."""
    middle = events // 2
    chain = middle // 10 * 10
    queries = {
        "key": Filter(key=f"key-{middle if events > 1000 else 1}"),
        "key of few": Filter(key="key-7"),
        "nobody's key": Filter(key="nobody"),
        "rare topic": Filter(pattern=Pattern("audit.rare")),
        "rare topics (audit.*)": Filter(pattern=Pattern("audit.*")),
        "one of 200 topics": Filter(pattern=Pattern("orders.kind-7.changed")),
        "actor": Filter(actor="actor-3"),
        "actor and topic": Filter(actor="actor-3", pattern=Pattern("orders.kind-7.changed")),
        "correlation id": Filter(correlation_id=chain),
        "no filter": Filter(),
    }

    def page(wanted: Filter, low: int = 1, high: int = events) -> int:
        index = indexing._connect(folder / "index.db", readonly=True)
        found = event_query.query(
            reader, event_query.sources(index, recent), wanted, low, high,
            limit=50, bytes_max=PAGE_BYTES_MAX, examined_max=QUERY_EXAMINED_MAX, descending=True,
        )  # fmt: skip
        index.close()
        return len(found.events)

    for name, wanted in queries.items():
        print_timing(name, lambda: page(wanted))  # noqa: B023

    def time_range() -> int:
        low = log.revision_at_or_after(reader, middle * 10)
        return page(Filter(), low, log.revision_at_or_after(reader, middle * 10 + 400) - 1)

    def traced() -> int:
        index = indexing._connect(folder / "index.db", readonly=True)
        sources = event_query.sources(index, recent)
        found, _ = event_query.trace(
            reader, sources, chain,
            limit=1000, bytes_max=PAGE_BYTES_MAX, examined_max=TRACE_EXAMINED_MAX,
        )  # fmt: skip
        index.close()
        return len(found)

    print_timing("time range", time_range)
    print_timing("trace", traced)
    print_timing("get", lambda: int(log.event_at(reader, middle) is not None))


def print_timing(name: str, work: Callable[[], int]) -> None:
    """Print the duration of the first call and the median of the following calls."""
    started = time.perf_counter()
    found = work()
    first = time.perf_counter() - started
    times = []
    for _ in range(REPEATS):
        started = time.perf_counter()
        work()
        times.append(time.perf_counter() - started)
    print(
        f"  {name:<24} {found:>4} events  {median(times) * 1e3:>8.2f} ms (first {first * 1e3:.2f})"
    )


def peak_memory_mb() -> float:
    """Return the peak memory usage of this process in MB."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak / (1 << 20 if sys.platform == "darwin" else 1 << 10)


if __name__ == "__main__":
    main()
