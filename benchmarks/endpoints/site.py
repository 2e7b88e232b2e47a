"""The cluster of one column of the benchmark, with its webhooks, handlers or groups."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

import trio

from benchmarks.peers.queues.servers import tree_cpu_seconds
from tests.harness.processes import RealCluster
from tests.harness.servers.endpoints import SETTINGS, for_each, number_of, serve_endpoints, url_of
from tests.harness.waiting import until
from tremula.client import TrioClient

TIMEOUT_S: Final = 300
MEMBERS_PER_CONNECTION: Final = 50
FIRST_CHECKPOINTS_S: Final = 7  # a new member checkpoints once, 5 s after its join
_HANDLER: Final = """
[[hooks.handlers]]
name = "c{number}"
type = "webhook"
pattern = "customers.{number}.>"
url = "{url}"
"""


class Population(NamedTuple):
    """The contents of a cluster. Each item has a pattern of its own."""

    webhooks: int = 0  # stored in the cluster
    handlers: int = 0  # in the configuration files
    groups: int = 0  # each with one connected member

    @property
    def title(self) -> tuple[str, str]:
        """The two lines of the column's heading."""
        found = [(f"{count:,}", kind) for kind, count in self._asdict().items() if count]
        return found[0] if found else ("", "none")


class Receiver:
    """Records when each event first arrives at each endpoint."""

    def __init__(self) -> None:
        self.port = 0
        self._arrivals: dict[str, tuple[set[int], int, trio.Event]] = {}  # by payload

    def respond(self, head: bytes, body: bytes) -> int:
        reached, expected, is_complete = self._arrivals[json.loads(body)["data"]]
        reached.add(number_of(head))
        if len(reached) == expected:
            is_complete.set()
        return 204

    def expect(self, endpoints: int) -> tuple[str, trio.Event]:
        """Return a new payload, and an event that is set once so many endpoints have it."""
        payload = f"event {len(self._arrivals)}"
        self._arrivals[payload] = set(), endpoints, (is_complete := trio.Event())
        return payload, is_complete


class Site(NamedTuple):
    """A populated cluster."""

    population: Population
    cluster: RealCluster
    client: TrioClient
    receiver: Receiver
    first_start_s: float  # until all nodes of the new cluster were ready

    def cpu_seconds(self) -> float:
        """Return the CPU time so far of the nodes and their child processes."""
        return sum(tree_cpu_seconds(node.pid) for node in self.cluster.nodes.values())

    async def add_webhook(self, name: str, pattern: str, port: int, number: int) -> None:
        await self.client.webhooks.create(url_of(port, number), pattern, name=f"{name}{number}")

    async def deliver(self, topic: str, endpoints: int = 1) -> float:
        """Publish an event, and return the seconds until all of its endpoints have it."""
        payload, is_complete = self.receiver.expect(endpoints)
        began = trio.current_time()
        await self.client.publish(topic, payload)
        with trio.fail_after(TIMEOUT_S):
            await is_complete.wait()
        return trio.current_time() - began

    async def wait_quiet(self) -> None:
        """Wait until the nodes have finished earlier work, or for 15 s if they never do."""
        with trio.move_on_after(15):
            while True:
                before = self.cpu_seconds()
                await trio.sleep(0.5)
                if self.cpu_seconds() - before < 0.1:
                    return

    async def wait_for_handlers(self) -> None:
        """Wait until every node has joined the group of every handler in the files."""

        async def have_joined() -> bool:
            await trio.sleep(1)
            rows = await self.client.hooks.list()
            members = sum(row["members"] for row in rows)
            return members == self.population.handlers * len(self.cluster.nodes)

        await until(have_joined, timeout_s=TIMEOUT_S)


def children_of(pid: int) -> list[int]:
    """Return the ids of the child processes of a process."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for file in files for child in file.read_text().split()]


@asynccontextmanager
async def open_site(folder: Path, population: Population) -> AsyncIterator[Site]:
    """Start and populate a cluster."""
    receiver = Receiver()
    async with trio.open_nursery() as servers, AsyncExitStack() as stack:
        stack.callback(servers.cancel_scope.cancel)
        port = receiver.port = await servers.start(serve_endpoints, receiver.respond)
        settings = SETTINGS + "".join(
            _HANDLER.format(number=n, url=url_of(port, n)) for n in range(population.handlers)
        )
        if population.handlers:
            settings += f"[limits.hooks]\nhandlers_max = {population.handlers}\n"
        began = trio.current_time()
        cluster = await stack.enter_async_context(RealCluster(folder, settings=settings))
        first_start_s = trio.current_time() - began
        client = await stack.enter_async_context(cluster.client(timeout_ms=1000 * TIMEOUT_S))
        site = Site(population, cluster, client, receiver, first_start_s)
        await for_each(
            range(population.webhooks), lambda n: site.add_webhook("c", f"customers.{n}.>", port, n)
        )
        await for_each(
            range(population.groups), lambda n: client.group(f"c{n}").create(f"customers.{n}.>")
        )
        members = await stack.enter_async_context(trio.open_nursery())
        stack.callback(members.cancel_scope.cancel)
        for first in range(0, population.groups, MEMBERS_PER_CONNECTION):
            last = min(first + MEMBERS_PER_CONNECTION, population.groups)
            await members.start(_consume, cluster, range(first, last))
        if population.handlers:
            await site.wait_for_handlers()
        if population.handlers or population.groups:
            await trio.sleep(FIRST_CHECKPOINTS_S)
        yield site


async def _consume(
    cluster: RealCluster, numbers: range, task_status: trio.TaskStatus[None]
) -> None:
    """Keep a member in each of these groups, on one connection."""

    async def consume(number: int) -> None:
        async for _ in client.group(f"c{number}").consume():
            pass

    async def has_joined() -> bool:
        return bool((await client.group(f"c{numbers[-1]}").describe())["members"])

    labels = [*cluster.nodes]
    shift = numbers[0] // MEMBERS_PER_CONNECTION % len(labels)
    opened = cluster.client(*labels[shift:], *labels[:shift], timeout_ms=1000 * TIMEOUT_S)
    async with opened as client, trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(consume, number)
        await until(has_joined, timeout_s=TIMEOUT_S)
        task_status.started()
