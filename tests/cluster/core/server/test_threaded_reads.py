"""A read that runs in a thread ends when nobody waits for it."""

from collections.abc import Iterator
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import apsw
import pytest
import trio

from cluster.core.server.reads import read_in_thread
from cluster.core.server.request_tasks import CONNECTION_THREADS_MAX
from cluster.core.system.blocking import THREADS_MAX, in_thread
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.core.storage.member_storage import MemberStorage
from tests.harness.waiting import until
from tremula import ClientOptions

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Any]:
    home = MemberStorage(tmp_path / "a")
    storage = home.storage
    yield SimpleNamespace(
        machine=storage.machine, open_reader=storage.open_reader, blocking=in_thread
    )
    home.close()


def endless_read(has_begun: Event, connection: apsw.Connection) -> object:
    """Survive one interruption, as a search does that falls back to another query."""
    has_begun.set()
    try:
        return connection.execute(ENDLESS).get
    except apsw.InterruptError:
        return connection.execute(ENDLESS).get


def ignore(result: object) -> None:
    """Take the result of a request that never finishes."""


class EndlessGroups:
    """Give a node's threads a table of groups that never ends, and track the reads of it."""

    def __init__(self, node: Any) -> None:
        self._readers: list[apsw.Connection] = []
        node.open_reader = self._open_reader
        node.blocking = in_thread

    def _open_reader(self) -> apsw.Connection:
        reader = apsw.Connection(":memory:")
        reader.execute(f"CREATE VIEW consumer_groups(name) AS {ENDLESS}")
        self._readers.append(reader)
        return reader

    async def wait_for(self, running: int) -> None:
        await until(lambda: sum(each in apsw.connections() for each in self._readers) == running)


async def test_a_client_gets_only_its_share_of_threads_until_it_leaves() -> None:
    """Another client's search starts ahead of its backlog, and so does the node's own work."""
    async with cluster_of(1) as cluster, client_of(cluster, ClientOptions()) as other:
        groups = EndlessGroups(cluster.node)
        async with client_of(cluster, ClientOptions()) as greedy:
            for _ in range(2 * THREADS_MAX):
                greedy.request_nowait("group.list", [], ignore, timeout_ms=600_000)
            await groups.wait_for(CONNECTION_THREADS_MAX)
            other.request_nowait("group.list", [], ignore, timeout_ms=600_000)
            await groups.wait_for(CONNECTION_THREADS_MAX + 1)
            assert await in_thread(len, "own") == 3
        await groups.wait_for(1)


async def test_a_search_ends_when_its_client_cancels_it() -> None:
    """A gateway keeps its connection open after a request has timed out."""
    async with cluster_of(1) as cluster, client_of(cluster, ClientOptions()) as client:
        groups = EndlessGroups(cluster.node)
        call = client.dispatcher.start("group.list", [], ignore, timeout_ms=600_000)
        await groups.wait_for(1)
        client.dispatcher.abandon([call])
        await groups.wait_for(0)


async def test_a_cancelled_read_starts_no_further_query(node: Any) -> None:
    """An interruption reaches only a running query, and a read may consist of short ones."""
    has_begun = Event()

    def read(reader: apsw.Connection) -> None:
        with pytest.raises(apsw.ExecTraceAbort):
            endless_read(has_begun, reader)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_in_thread, node, read)
        await until(has_begun.is_set)
        nursery.cancel_scope.cancel()


async def test_a_read_ends_when_it_is_cancelled(node: Any) -> None:
    """A shutdown waits for the thread."""
    has_begun = Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_in_thread, node, lambda reader: endless_read(has_begun, reader))
        await until(has_begun.is_set)
        nursery.cancel_scope.cancel()
    assert nursery.cancel_scope.cancelled_caught


async def test_the_error_of_a_read_is_not_wrapped(node: Any) -> None:
    """Callers catch errors by their class."""
    with pytest.raises(apsw.SQLError):
        await read_in_thread(node, lambda reader: reader.execute("SELECT nonsense"))
