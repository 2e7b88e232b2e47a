"""Event store requests: their arguments and responses, with and without an index."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import apsw
import pytest

from cluster.core.server import ServerLimits
from cluster.core.storage import indexing
from cluster.core.storage.indexing import IndexView
from pubsub import log
from pubsub.index import event_index, event_query
from pubsub.index.event_terms import RecentIndex
from pubsub.log import Columns
from tests.cluster.client_cluster import Cluster, client_of, cluster_of, outcome_of
from tremula.client import TrioClient
from tremula.errors import Malformed

pytestmark = pytest.mark.idle_clock


@asynccontextmanager
async def store(limits: ServerLimits | None = None) -> AsyncIterator[tuple[Cluster, TrioClient]]:
    """Run a node with thirty events on three topics, with one correlation id per ten."""
    async with cluster_of(1, limits) as cluster, client_of(cluster) as client:
        for number in range(1, 31):
            await client.publish(
                f"orders.kind-{number % 3}",
                b"x" * 100,
                key=f"key-{number}",
                correlation_id=f"chain-{number // 10}",
                causation_id=number - 1,
            )
        yield cluster, client


async def query_revisions(client: TrioClient, limit: int | None = None, **wanted: Any) -> list[int]:
    """Return the revisions from all pages of a query."""
    revisions: list[int] = []
    async for page in client.every_event(limit=limit, **wanted):
        revisions += [event.revision for event in page.events]
        assert page.newest_revision == 30
    return revisions


async def test_events_are_found_by_every_field_of_a_filter() -> None:
    """Filters work alone and combined, in both directions, and across pages."""
    async with store() as (_, client):
        assert await query_revisions(client) == list(range(1, 31))
        assert await query_revisions(client, key="key-7") == [7]
        assert await query_revisions(client, actor="anonymous", from_revision=29) == [29, 30]
        assert await query_revisions(client, correlation_id="chain-3") == [30]
        assert await query_revisions(client, causation_id=4) == [5]
        topic = {"pattern": "orders.kind-1", "correlation_id": "chain-1"}
        assert await query_revisions(client, limit=2, **topic) == [10, 13, 16, 19]
        assert await query_revisions(client, limit=2, descending=True, **topic) == [19, 16, 13, 10]
        assert await query_revisions(client, pattern="*.kind-2", to_revision=5) == [2, 5]
        assert await query_revisions(client, pattern="payments.>") == []


async def test_time_bounds_are_inclusive() -> None:
    """A time range includes every event of its first and last millisecond."""
    async with store() as (cluster, client):
        events, *_ = await client.read_events(1)
        middle = events[14]
        same = [event.revision for event in events if event.wall_ms == middle.wall_ms]
        at = middle.wall_ms
        assert await query_revisions(client, from_ms=at, to_ms=at) == same
        assert await query_revisions(client, from_ms=at) == list(range(same[0], 31))
        assert await query_revisions(client, to_ms=at) == list(range(1, same[-1] + 1))
        assert await query_revisions(client, from_ms=1 << 60) == []
        assert cluster.node.machine.revision == 30


async def test_an_event_is_fetched_by_revision() -> None:
    """A revision that does not exist returns None."""
    async with store() as (_, client):
        event = await client.event(7)
        assert event is not None
        assert event.key == "key-7"
        assert await client.event(31) is None
        assert await client.event(0) is None


async def test_a_trace_returns_all_events_of_a_correlation() -> None:
    """The response reports whether the limit truncated the trace."""
    async with store() as (_, client):
        events, more = await client.trace_events("chain-1")
        assert ([event.revision for event in events], more) == (list(range(10, 20)), False)
        events, more = await client.trace_events("chain-1", limit=3)
        assert (len(events), more) == (3, True)
        assert await client.trace_events("no-such") == ([], False)


async def test_pages_are_bounded_by_the_node() -> None:
    """The node's page limits override a larger requested limit."""
    async with store(ServerLimits(page_rows_max=4)) as (_, client):
        page = await client.query_events(limit=1_000)
        assert len(page.events) == 4
        assert page.cursor == 5
        assert await query_revisions(client) == list(range(1, 31))
    async with store(ServerLimits(page_bytes_max=1)) as (_, client):
        assert len((await client.query_events()).events) == 1


@pytest.mark.parametrize(
    ("name", "arguments", "says"),
    [
        ("events.query", [{"patern": "a"}], 'did you mean "pattern"'),
        ("events.query", [{"pattern": "a..b"}], "segment 2 is empty"),
        ("events.query", [{"key": 5}], "key must be a valid string"),
        ("events.query", [{"correlation_id": -1}], "correlation_id must be"),
        ("events.query", [{"from_ms": "now"}], "from_ms must be a valid integer"),
        ("events.query", [{}, "x"], "cursor must be a valid integer"),
        ("events.get", [], "revision must be a valid integer"),
        ("events.trace", [None], "correlation_id must be"),
        ("events.trace", ["x", 1, "sometimes"], "the consistency level must be"),
    ],
)
async def test_wrong_arguments_are_named(name: str, arguments: list[Any], says: str) -> None:
    """The error names the invalid argument, and suggests a correction for a typo."""
    async with store() as (_, client):
        outcome = await outcome_of(client, name, *arguments)
        assert isinstance(outcome, Malformed)
        assert says in str(outcome)


class IndexOfFile:
    """Opens an index file for each query, as a node does. Tests can corrupt the file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.distrusted: list[apsw.Error] = []

    def build(self, events: Columns) -> None:
        """Index all events in a single run."""
        connection = indexing._connect(self.path)
        connection.reserve_bytes(reserve=8)
        connection.pragma("journal_mode", "WAL")
        event_index.create(connection, "test")
        recent = RecentIndex(1)
        recent.add(events)
        event_index.flush(connection, recent)
        connection.close()

    def corrupt(self, table: str) -> None:
        """Flip a bit in the middle of each page of a table."""
        connection = indexing._connect(self.path)
        page_bytes = int(connection.pragma("page_size"))
        pages = connection.execute("SELECT pageno FROM dbstat WHERE name = ?", (table,)).fetchall()
        connection.close()
        content = bytearray(self.path.read_bytes())
        for row in pages:
            content[int(str(row[0])) * page_bytes - page_bytes // 2] ^= 1
        self.path.write_bytes(content)

    def open(self) -> IndexView:
        connection = indexing._connect(self.path, readonly=True)
        return IndexView(event_query.sources(connection, None), connection, self.distrusted.append)


async def test_a_corrupt_index_does_not_change_results(tmp_path: Path) -> None:
    """A query that hits a corrupt page reports it, and falls back to reading the log."""
    async with store() as (cluster, client):
        index = IndexOfFile(tmp_path / "index.db")
        events = log.columns(cluster.node.machine.connection, 1, 100, 1 << 20)
        assert events is not None
        index.build(events)
        cluster.node.open_index = index.open  # type: ignore[method-assign]
        assert await query_revisions(client, key="key-7") == [7]
        assert index.distrusted == []
        index.corrupt("blocks")
        assert await query_revisions(client, key="key-7") == [7]
        assert index.distrusted
