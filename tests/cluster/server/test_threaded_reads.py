"""A read that runs in a thread ends when nobody waits for it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import apsw
import pytest
import trio

from cluster.core.server.reads import read_in_thread
from cluster.core.system.blocking import in_thread
from tests.cluster.storage.test_storage import MemberStorage
from tests.waiting import until
from tremula.errors import Closed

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


async def test_a_read_ends_when_its_caller_has_left(node: Any) -> None:
    """It would otherwise keep a thread and a processor busy."""
    has_begun = Event()
    with pytest.raises(Closed):
        await read_in_thread(
            node, lambda reader: endless_read(has_begun, reader), lambda: not has_begun.is_set()
        )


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
