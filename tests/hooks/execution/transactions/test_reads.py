"""The reads of a hook's store, in real processes on a node and in a worker with a narrow token."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import pytest
import trio

from tests.harness.cli_node import running_node
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.hooks.execution.transactions import readers
from tremula import Client, ClientOptions, open_client

pytestmark = pytest.mark.slow
GRANTS = ["handlers.manage:*", "topics.read:read.>", "keys.read:open/", "keys.write:open/"]
FUNCTIONS = ["read_sync", "read_asyncio", "read_trio"]


class Site(NamedTuple):
    node: Any
    client: Client
    place: str
    is_local: bool

    def call(self, name: str, argument: object) -> Any:
        return self.client.call(name, argument, key=uuid4().hex, timeout="60s")

    def count_local_reads(self) -> int:
        return int(self.node.server.counts.get("reads_local", 0))


@pytest.fixture(scope="module", params=["node false", "node true", "worker false", "worker true"])
def site(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    place, local = request.param.split()
    folder = tmp_path_factory.mktemp("node")
    hooks = f'[hooks]\nmodules = ["{readers.__name__}"]\nlocal_reads = {local}\n'
    with ExitStack() as stack:
        nodes: list[Any] = []
        extra = hooks if place == "node" else ""
        address = stack.enter_context(running_node(folder, extra, nodes.append))
        client = stack.enter_context(open_client(address))
        if place == "worker":
            options = ClientOptions(token=client.tokens.create("admin", ["admin"])["token"])
            client = stack.enter_context(open_client(address, options=options))
            token = client.tokens.create("team", GRANTS)["token"]
            variables = {"TREMULA_TOKEN": token, "TREMULA_LOCAL_READS": local}
            worker = WorkerProcess(address, folder, *SUPERVISED, readers.__name__, **variables)
            stack.enter_context(worker).wait_for(HOOKS_READY)
        until_sync(lambda: len(client.hooks.list()) == 6)
        yield Site(nodes[0], client, place, local == "true")


@pytest.mark.parametrize("name", FUNCTIONS)
def test_reads_are_local_only_with_the_option(site: Site, name: str) -> None:
    """A call sees each write that was acknowledged before it."""
    keys = [f"open/{uuid4()}" for _ in range(3)]
    site.client.put(keys[1], "four")
    before = site.count_local_reads()
    assert site.call(name, keys) == {keys[1]: 4}
    assert site.count_local_reads() - before == 3 * site.is_local


@pytest.mark.parametrize("name", FUNCTIONS)
def test_large_values_are_read_too(site: Site, name: str) -> None:
    """The channel leaves them to the client."""
    sizes = {f"open/{uuid4()}": 600_000 for _ in range(2)}
    for key, size in sizes.items():
        site.client.put(key, bytes(size))
    assert site.call(name, [*sizes]) == sizes


def test_a_read_after_a_write_of_the_client_is_not_local(site: Site) -> None:
    """The client may be connected to another node."""
    before = site.count_local_reads()
    assert site.call("read_own", f"open/{uuid4()}") == "written"
    assert site.count_local_reads() == before


def test_a_giant_key_is_refused(site: Site) -> None:
    """On the channel, it would end the process of all hooks."""
    assert site.call("read_giant", None) == "refused"


def test_a_worker_needs_the_grant_for_each_key(site: Site) -> None:
    """It gets the same error as from its client."""
    site.client.put("secret", "hidden")
    expected = "forbidden" if site.place == "worker" else {"secret": 6}
    assert site.call("read_sync", ["open/absent", "secret"]) == expected


async def test_a_damaged_page_loses_no_applied_write(tmp_path: Path) -> None:
    """SQLite rolls back what the node has applied since its last commit."""
    settings = f'[hooks]\nmodules = ["{readers.__name__}"]\n'
    async with RealCluster(tmp_path, "a", settings=settings) as cluster:
        async with cluster.client() as client:
            await client.put("victim", bytes(20_000) + b"MARK" + bytes(20_000))
        await cluster.stop("a")
        await cluster.start("a")
        async with cluster.client() as client:
            await client.call("read_damaged", [], key="first")
            async with await trio.open_file(
                cluster.nodes["a"].data_dir / "state.db", "r+b"
            ) as file:
                await file.seek((await file.read()).index(b"MARK"))
                await file.write(b"mark")
            await client.put("fresh", "value")
            assert await client.call("read_damaged", ["victim", "fresh"]) == ["fault", "value"]
        await cluster.until_logged("a", "the state is damaged")
