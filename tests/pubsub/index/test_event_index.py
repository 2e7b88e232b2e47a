"""The event index returns the same results as a full scan, even when it lags or loses state."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import apsw
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pubsub import history, log
from pubsub.index import event_index, event_merge, event_query, event_terms
from pubsub.index.event_merge import Merger
from pubsub.index.event_query import Filter, IndexPart
from pubsub.index.event_terms import RecentIndex
from tremula.events.event import Event
from tremula.events.topics import Pattern

HIGHEST = 1 << 62
TOPICS = ("a", "a.b", "a.c", "b.c.d", "hooks.kv.write_committed")
PATTERNS = ("a", "a.b", "a.*", "a.>", ">", "*", "b.>", "x.*", "x", "*.c.d", "hooks.>")


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the index's limits, so that a few events exercise every path."""
    shrink(monkeypatch)


def shrink(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use small runs, blocks, merges and reads."""
    monkeypatch.setattr(event_terms, "RUN_EVENTS", 8)
    monkeypatch.setattr(event_index, "BLOCK_POSTINGS", 4)
    monkeypatch.setattr(event_merge, "FAN_IN", 2)
    monkeypatch.setattr(event_merge, "LEVEL_MAX", 3)
    monkeypatch.setattr(event_merge, "MERGE_POSTINGS", 16)
    monkeypatch.setattr(event_merge, "DROP_BLOCKS", 3)
    monkeypatch.setattr(event_merge, "STRETCHES_MAX", 3)
    monkeypatch.setattr(event_query, "_BATCH_MIN", 2)
    monkeypatch.setattr(event_query, "_BATCH_MAX", 16)
    monkeypatch.setattr(event_query, "_CHUNK_MIN", 2)
    monkeypatch.setattr(event_query, "_CHUNK_MAX", 8)


class IndexedLog:
    """An event log with an index that is built step by step."""

    def __init__(self, first_revision: int = 1) -> None:
        self.state = apsw.Connection(":memory:")
        self.state.execute(log.SCHEMA + history.SCHEMA)
        self.following = first_revision
        self.log_index = 0
        self.everything: list[Event] = []
        self.disk = apsw.Connection(":memory:")
        event_index.create(self.disk, "test")
        self.merger = Merger(self.disk)
        self.recent = RecentIndex(first_revision)

    def append(self, entry: Sequence[Sequence[Any]]) -> None:
        """Append one entry with events of the form `[topic, key, actor, correlation,
        causation]`."""
        packed = [
            msgpack.packb([topic, key, [b"x", None, None], [actor, correlation, causation]])
            for topic, key, actor, correlation, causation in entry
        ]
        self.log_index += 1
        batch = log.Batch.from_packed(self.following, self.log_index, 10 * self.log_index, packed)
        log.append(self.state, batch)
        found = log.read(self.state, self.following, len(packed), 1 << 20)
        assert isinstance(found, list)
        self.everything += found
        self.following += len(packed)

    def index(self, steps: int) -> None:
        """Run steps of the node's indexing task."""
        for _ in range(steps):
            following = max(self.recent.last_revision + 1, log.first_revision(self.state))
            found = None
            if self.recent.can_add(following):
                found = log.columns(self.state, following, 4, 1 << 20)
                following = following if found is None else found.revisions[0]
            if not self.recent.can_add(following):
                event_index.flush(self.disk, self.recent)
                self.merger.on_flushed()
                self.recent = RecentIndex(self.recent.last_revision + 1)
                continue
            if found is not None:
                if self.recent.newest is None:
                    self.recent = RecentIndex(following)
                self.recent.add(found)
            self.merger.step(log.first_revision(self.state))

    def restart(self) -> None:
        """Discard all in-memory state."""
        known = event_index.position(self.disk)
        assert known is not None
        self.merger = Merger(self.disk)
        following = max(known.revision + 1, log.first_revision(self.state))
        self.recent = RecentIndex(following)

    def trim(self, below: int) -> None:
        """Delete the oldest events, as retention does, and notify the index."""
        self.take(lambda event: event.revision < below)

    def take(self, should_delete: Callable[[Event], bool]) -> None:
        """Delete the events that match the predicate, except the newest."""
        gone = {event.revision for event in self.everything[:-1] if should_delete(event)}
        self.everything = [event for event in self.everything if event.revision not in gone]
        for batch in list(log.batches(self.state, 1)):
            places = log.event_locations(batch)
            kept = [place for place in places if place.revision not in gone]
            if len(kept) < len(places):
                log.remove_events(self.state, batch, kept)
        first = log.first_revision(self.state)
        self.merger.on_trimmed(first)
        if first > self.recent.last_revision + 1:
            self.recent = RecentIndex(first)

    def sources(self) -> list[IndexPart]:
        return event_query.sources(self.disk, self.recent)

    def pages(self, wanted: Filter, low: int, high: int, **options: Any) -> Iterator[Any]:
        """Yield all pages of a query."""
        options = {"limit": 3, "bytes_max": 1 << 20, "examined_max": 50, **options}
        while True:
            page = event_query.query(self.state, self.sources(), wanted, low, high, **options)
            yield page
            if page.next_revision is None:
                return
            if options.get("descending"):
                assert page.next_revision <= high
                high = page.next_revision
            else:
                assert page.next_revision >= low
                low = page.next_revision

    def query(self, wanted: Filter, low: int = 1, high: int = HIGHEST, **options: Any) -> list[int]:
        """Return the revisions of all events that a query finds."""
        pages = self.pages(wanted, low, high, **options)
        return [event.revision for page in pages for event in page.events]

    def scan(self, wanted: Filter, low: int = 1, high: int = HIGHEST) -> list[int]:
        """Return the revisions of all matching events, using a linear scan."""
        return [
            event.revision
            for event in self.everything
            if low <= event.revision <= high and wanted.matches(event)
        ]


names = st.sampled_from(["k1", "k2", "k3", "5"])
maybe = st.none() | names
identifiers = st.none() | names | st.integers(1, 5)
events = st.tuples(
    st.sampled_from(TOPICS), maybe, st.sampled_from([None, "ann", "bob"]), identifiers, identifiers
)
entries = st.lists(events, min_size=1, max_size=9)
uniform = st.builds(lambda event, count: [event] * count, events, st.integers(8, 40))
filters = st.builds(
    Filter,
    pattern=st.none() | st.sampled_from(PATTERNS).map(Pattern),
    key=maybe,
    actor=st.sampled_from([None, None, "ann", "nobody"]),
    correlation_id=identifiers,
    causation_id=st.none() | st.just(5),
    # Hypothesis would invent a function that gives the query and the scan different results.
    accepts=st.sampled_from([None, None, lambda event: event.revision % 3 != 0]),
)
steps = st.one_of(
    st.tuples(st.just("append"), entries),
    st.tuples(st.just("append"), entries | uniform),
    st.tuples(st.just("index"), st.integers(1, 12)),
    st.tuples(st.just("index"), st.integers(1, 12)),
    st.tuples(st.just("restart"), st.none()),
    st.tuples(st.just("trim"), st.integers(1, 40)),
    st.tuples(st.just("take"), st.sampled_from(TOPICS)),
    st.tuples(
        st.just("query"),
        st.tuples(filters, st.integers(0, 60), st.integers(0, 90), st.booleans()),
    ),
)
FIRST_REVISIONS = (1, (1 << 32) - 20)  # a run never crosses a multiple of 2**32


@given(st.lists(steps, max_size=40), st.sampled_from(FIRST_REVISIONS))
def test_a_query_finds_what_a_scan_finds(actions: list[Any], beginning: int) -> None:
    """Queries in both directions match a scan after any mix of appends, merges, trims and
    restarts."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        shrink(monkeypatch)
        indexed = IndexedLog(beginning)
        for name, argument in actions:
            if name == "append":
                indexed.append(argument)
            elif name == "index":
                indexed.index(argument)
            elif name == "restart":
                indexed.restart()
            elif name == "trim":
                indexed.trim(beginning + argument)
            elif name == "take":
                indexed.take(lambda event, topic=argument: event.topic == topic)  # type: ignore[misc]
            else:
                wanted, low, width, descending = argument
                low += beginning - 1
                found = indexed.query(wanted, low, low + width, descending=descending)
                expected = indexed.scan(wanted, low, low + width)
                assert found == (expected[::-1] if descending else expected)


def filled(events_count: int = 300, **fields: Any) -> IndexedLog:
    """Return a fully indexed log in which event n has the key `key-n`."""
    indexed = IndexedLog()
    for number in range(1, events_count + 1):
        topic = "rare.topic" if number % 100 == 0 else f"orders.{number % 3}"
        indexed.append([[topic, f"key-{number}", "ann", number // 10 or None, None]])
    indexed.index(2 * events_count)
    return indexed


@pytest.mark.slow
def test_a_finished_index_leaves_few_runs() -> None:
    """Merging continues until no level has enough runs to merge, and deletes the merged runs."""
    indexed = filled(1_000)
    while indexed.merger.has_work:
        indexed.merger.step(1)
    levels = [run.level for run in event_index.runs(indexed.disk)]
    assert levels == sorted(levels, reverse=True)
    assert all(levels.count(level) < 2 for level in range(event_merge.LEVEL_MAX))
    stored = indexed.disk.execute("SELECT count(*) FROM runs").get
    assert stored == len(levels)
    blocks = sum(run.blocks for run in event_index.runs(indexed.disk))
    assert indexed.disk.execute("SELECT count(*) FROM blocks").get == blocks
    assert indexed.disk.execute("SELECT count(*) FROM fences").get == blocks


def test_a_query_by_a_rare_term_reads_few_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """A query reads from the log in proportion to the number of its results."""
    indexed = filled()
    read: list[int] = []
    whole = log.read

    def counted(*arguments: Any) -> Any:
        found = whole(*arguments)
        assert isinstance(found, list)
        read.append(len(found))
        return found

    monkeypatch.setattr(log, "read", counted)
    assert indexed.query(Filter(pattern=Pattern("rare.topic"))) == [100, 200, 300]
    assert indexed.query(Filter(pattern=Pattern("rare.*"), actor="ann")) == [100, 200, 300]
    assert indexed.query(Filter(key="key-123", pattern=Pattern("orders.>"))) == [123]
    assert indexed.query(Filter(correlation_id=7, actor="ann")) == list(range(70, 80))
    assert indexed.query(Filter(key="nobody's")) == []
    assert sum(read) < 60


def test_a_term_shared_by_a_whole_run_needs_no_postings() -> None:
    """A term shared by all events of a run needs no postings, even after a merge."""
    indexed = IndexedLog()
    indexed.append([["a", None, "ann", None, None]] * 16)
    indexed.index(20)
    assert [run.blocks for run in event_index.runs(indexed.disk)] == [0]
    ann = Filter(actor="ann", pattern=Pattern("a"))
    assert indexed.query(ann) == list(range(1, 17))
    assert indexed.query(ann, descending=True) == list(range(16, 0, -1))
    indexed.append([["b", None, "ann", None, None]] * 16)
    indexed.index(40)
    (run,) = event_index.runs(indexed.disk)
    assert run.blocks == 0
    assert {(each.first_revision, each.last_revision) for each in run.stretches} == {
        (1, 32), (1, 16), (17, 32),
    }  # fmt: skip
    assert indexed.query(ann) == list(range(1, 17))
    assert indexed.query(Filter(actor="ann"), 10, 20) == list(range(10, 21))


def test_terms_of_different_kinds_do_not_collide() -> None:
    """A key does not match an equal actor, and an integer id does not match its string form."""
    indexed = IndexedLog()
    indexed.append([["a", "ann", "bob", 5, "5"], ["a", "bob", "ann", "5", 5]])
    indexed.index(20)
    assert indexed.query(Filter(key="ann")) == [1]
    assert indexed.query(Filter(actor="ann")) == [2]
    assert indexed.query(Filter(correlation_id=5)) == [1]
    assert indexed.query(Filter(correlation_id="5")) == [2]
    assert indexed.query(Filter(causation_id=5)) == [2]


def test_hash_collisions_do_not_affect_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hash collisions do not affect results, because candidates are checked against the events."""
    monkeypatch.setattr(event_terms, "crc32", lambda data, seed: 7)
    indexed = filled(60)
    assert indexed.query(Filter(key="key-33")) == [33]
    assert indexed.query(Filter(pattern=Pattern("orders.1"), key="key-31")) == [31]
    assert indexed.query(Filter(correlation_id=3), descending=True) == list(range(39, 29, -1))


def test_a_page_examines_a_bounded_number_of_events() -> None:
    """A query that examines many events without a match returns a continuation point."""
    indexed = filled(100)
    pages = list(indexed.pages(Filter(pattern=Pattern(">"), actor="nobody"), 1, HIGHEST))
    assert [page.events for page in pages] == [[] for _ in pages]
    pages = list(indexed.pages(Filter(key="key-1", pattern=None, actor=None), 1, HIGHEST))
    assert len(pages) == 1
    indexed.recent = RecentIndex(10_000)  # the tail is not indexed
    indexed.disk.execute("UPDATE runs SET state = 2")
    pages = list(indexed.pages(Filter(actor="nobody"), 1, HIGHEST, examined_max=30))
    assert len(pages) >= 3
    assert {page.newest_revision for page in pages} == {100}


def test_a_page_is_bounded_in_bytes() -> None:
    """A page respects its byte limit but always includes one event, so that paging advances."""
    indexed = filled(20)
    size = indexed.everything[0].size_bytes
    pages = list(indexed.pages(Filter(), 1, HIGHEST, bytes_max=1, limit=10))
    assert [len(page.events) for page in pages if page.events] == [1] * 20
    pages = list(indexed.pages(Filter(), 1, HIGHEST, bytes_max=5 * size, limit=10))
    assert all(len(page.events) <= 5 for page in pages)
    assert sum(len(page.events) for page in pages) == 20


def test_a_run_with_too_many_topics_is_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    """A run with too many topics to list is scanned when the pattern has wildcards."""
    monkeypatch.setattr(event_index, "INDEX_RUN_TOPICS_MAX", 20)
    indexed = IndexedLog()
    indexed.append([[f"many.{number}", None, None, None, None] for number in range(100)])
    indexed.index(300)
    known = [
        event_index.RunSource(indexed.disk, run).topics() for run in event_index.runs(indexed.disk)
    ]
    assert None in known
    assert indexed.query(Filter(pattern=Pattern("many.*")), 1, 50) == list(range(1, 51))
    assert indexed.query(Filter(pattern=Pattern("many.17"))) == [18]


def test_trimmed_runs_are_removed_from_the_index() -> None:
    """Runs that lie entirely before the start of the log are deleted in slices."""
    indexed = filled(200)
    indexed.trim(150)
    while indexed.merger.has_work:
        indexed.merger.step(150)
    assert all(run.last_revision >= 150 for run in event_index.runs(indexed.disk))
    assert indexed.query(Filter(key="key-100")) == []
    assert indexed.query(Filter(key="key-170")) == [170]
    left = indexed.disk.execute("SELECT count(*) FROM blocks").get
    assert left == sum(run.blocks for run in event_index.runs(indexed.disk))


def test_a_position_is_stored_with_the_run() -> None:
    """The index position is stored with its run, so that a crash keeps both or neither."""
    indexed = filled(8)
    indexed.index(2)
    known = event_index.position(indexed.disk)
    assert known == ("test", 8, 8, 80)
    (run,) = event_index.runs(indexed.disk)
    assert (run.first_revision, run.last_revision) == (1, 8)


def test_a_foreign_file_has_no_position() -> None:
    """A database in another format has no position, so the index is rebuilt."""
    connection = apsw.Connection(":memory:")
    assert event_index.position(connection) is None


def test_a_trace_begins_with_its_cause() -> None:
    """The trace of a correlation id that is a revision starts with the event at that revision."""
    indexed = IndexedLog()
    indexed.append([["a", "k", None, None, None]])
    indexed.append([["b", None, None, 1, 1], ["c", None, None, "x", 1], ["d", None, None, 1, 2]])
    found, more = trace(indexed, 1)
    assert ([event.revision for event in found], more) == ([1, 2, 4], False)
    found, more = trace(indexed, 1, limit=2)
    assert ([event.revision for event in found], more) == ([1, 2], True)
    assert [event.revision for event in trace(indexed, "x")[0]] == [3]
    assert trace(indexed, 77) == ([], False)


def trace(
    indexed: IndexedLog, correlation_id: int | str, limit: int = 10
) -> tuple[list[Event], bool]:
    """Return the events of a correlation, and whether there are more."""
    return event_query.trace(
        indexed.state, indexed.sources(), correlation_id,
        limit=limit, bytes_max=1 << 20, examined_max=1_000,
    )  # fmt: skip


def test_event_at_returns_an_event_by_revision() -> None:
    """`event_at` returns a revision's event, or None if it is deleted or does not exist yet."""
    indexed = filled(20)
    got = log.event_at(indexed.state, 7)
    assert got is not None
    assert got.key == "key-7"
    assert log.event_at(indexed.state, 21) is None
    indexed.trim(10)
    assert log.event_at(indexed.state, 7) is None


@pytest.mark.parametrize("wanted", [Filter(key="k"), Filter(Pattern("logs.*"), actor="ann")])
def test_deleted_events_are_not_looked_up_one_by_one(
    wanted: Filter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A query needs few reads to skip deleted events that are still in the index."""
    indexed = IndexedLog()
    indexed.append([["audit", "a", "ann", None, None]])
    for number in range(500):
        indexed.append([[f"logs.{number % 3}", "k", "ann", None, None]])
    indexed.index(5_000)
    indexed.take(lambda event: event.topic != "audit" and event.revision < 490)
    reads: list[int] = []
    read = log.read

    def counted(connection: apsw.Connection, *bounds: int) -> list[Event]:
        reads.append(bounds[0])
        return read(connection, *bounds)

    monkeypatch.setattr(log, "read", counted)
    (page,) = indexed.pages(wanted, 1, 490, limit=1, examined_max=1_000)
    assert [event.revision for event in page.events] == [490]
    assert len(reads) < 20
