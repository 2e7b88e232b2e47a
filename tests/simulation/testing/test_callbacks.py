"""asyncio code gets its callbacks."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tremula.runtime.api.decorators import CALLBACKS
from tremula.testing import Cluster, SimulatedCluster

HEADER = "from tremula import hook, on_startup\n"
SYNC = """
def note(what): ...

@on_startup
def connect():
    note("connected")

@hook("orders")
def handle(context):
    note("handled")
"""
TRIO = SYNC.replace('")\ndef handle', '", loop="trio")\nasync def handle')
UNREACHABLE_DATABASE = """
import asyncio
pools = {}

@on_startup
async def connect():
    pools["main"] = await asyncio.open_connection("127.0.0.1", 0)

def acquire():
    return pools["main"].acquire()

@hook("orders")
async def handle(context):
    async with acquire() as connection:
        await connection.put("handled")
"""
POOL_IN_AN_OBJECT = """
import asyncio, types
state = types.SimpleNamespace()

@on_startup
async def connect():
    state.pool = asyncio.Queue()

@hook("orders")
async def handle(context):
    await state.pool.put("handled")
"""
SHARED_POOL = """
import asyncio
pool = None

@on_startup
async def connect():
    global pool
    pool = asyncio.Queue()
"""
USES_SHARED_POOL = """
import shop_database

@hook("orders")
async def handle(context):
    await shop_database.pool.put("handled")
"""


class FakePool:
    def __init__(self) -> None:
        self.rows: list[str] = []

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator["FakePool"]:
        yield self

    async def put(self, row: str) -> None:
        await asyncio.sleep(0.01)  # sleep: on virtual time
        self.rows.append(row)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "shop_database.py").write_text(HEADER + SHARED_POOL)
    (tmp_path / "shop_handlers.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    before = list(CALLBACKS)
    yield tmp_path
    CALLBACKS[:] = before
    for name in ("shop_database", "shop_handlers"):
        sys.modules.pop(name, None)


def handle_an_order(project: Path, source: str, **options: Any) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("orders", b"")
        await cluster.eventually(lambda: any(each.ended_s for each in cluster.attempts()))
        assert cluster.attempts()[0].outcome == "returned"

    (project / "shop_handlers.py").write_text(HEADER + source)
    SimulatedCluster(0).run(scenario, hooks=["shop_handlers"], nodes=1, **options)


@pytest.mark.parametrize("source", [SYNC, TRIO], ids=["sync", "trio"])
def test_code_without_asyncio_gets_no_callbacks(project: Path, source: str) -> None:
    """They could open a real database."""
    calls: list[str] = []
    handle_an_order(project, source, outside={"note": calls.append})
    assert calls == ["handled"]


def test_a_fake_replaces_the_use_of_a_pool(project: Path) -> None:
    """The callback fails, but nothing needs it."""
    pool = FakePool()
    handle_an_order(project, UNREACHABLE_DATABASE, outside={"acquire": pool.acquire})
    assert pool.rows == ["handled"]


def test_a_fake_replaces_the_holder_of_a_pool(project: Path) -> None:
    """The callback does not overwrite the fake's attribute."""
    pool = FakePool()
    handle_an_order(project, POOL_IN_AN_OBJECT, outside={"state": SimpleNamespace(pool=pool)})
    assert pool.rows == ["handled"]


def test_a_fake_is_the_pool_of_a_shared_module(project: Path) -> None:
    """Its callback does not overwrite the fake."""

    class Pool(list[str]):
        async def put(self, row: str) -> None:
            self.append(row)

    pool = import_module("shop_database").pool = Pool()
    handle_an_order(project, USES_SHARED_POOL)
    assert pool == ["handled"]


def test_an_asyncio_handler_gets_a_pool_that_ends_with_the_run(project: Path) -> None:
    """The next seed must not find it."""
    handle_an_order(project, USES_SHARED_POOL)
    assert import_module("shop_database").pool is None


@pytest.mark.slow
def test_other_code_gets_callbacks_on_request(project: Path) -> None:
    """A test that fails without them says so."""
    calls: list[str] = []
    handle_an_order(project, SYNC, outside={"note": calls.append}, callbacks=True)
    assert calls == ["connected", "handled"]
    with pytest.raises(AssertionError, match="callback connect did not run"):
        handle_an_order(project, SYNC, outside={"note": int})


def test_a_failed_test_names_the_callback_that_has_failed(project: Path) -> None:
    """The handler's own error says only that the pool is missing."""
    with pytest.raises(AssertionError, match="connect on node a raised NotImplementedError"):
        handle_an_order(project, UNREACHABLE_DATABASE)
