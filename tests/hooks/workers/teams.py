"""Teams with tokens and hook workers, in a simulated cluster."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from random import Random
from typing import Any

import trio

from simulation.node.hook_worker import Handle, HookWorker
from simulation.testing import Cluster, SimulatedCluster
from tremula.client import TrioClient
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import DONE, Outcome
from tremula.runtime.runner.protocol import AttemptRequest

SHOP = ("handlers.manage:shop.*", "topics.read:shop.>", "keys.read:shop/", "keys.write:shop/")
PACK = {"name": "shop.pack", "pattern": "shop.orders", "partitions": 4}


class Worker(HookWorker):
    """A worker that records what it gets."""

    def __init__(self, hooks: Sequence[dict[str, Any]], handle: Handle | None) -> None:
        async def record(request: AttemptRequest, delivery: Delivery) -> Outcome:
            self.requests.append(request)
            self.revisions.append(delivery.event.revision)
            return DONE if handle is None else await handle(request, delivery)

        super().__init__(hooks, record)
        self.requests: list[AttemptRequest] = []
        self.revisions: list[int] = []

    @property
    def reasons(self) -> dict[str, str]:
        return {name: refusal.reason for name, refusal in self.refusals.items()}


class Teams:
    """A cluster with access control, and its administrator."""

    admin: TrioClient

    def __init__(self, cluster: Cluster, stack: AsyncExitStack, nursery: trio.Nursery) -> None:
        self.cluster = cluster
        self.eventually = cluster.eventually
        self.start_soon = nursery.start_soon
        self._stack = stack
        self._numbers = count(100)

    async def connect(self, token: str | None, node: str | None = None) -> TrioClient:
        opened = self.cluster._run.open_client(
            next(self._numbers), Random(1), first=node, token=token
        )
        return await self._stack.enter_async_context(opened)

    async def token(self, name: str, *grants: str) -> str:
        return str((await self.admin.tokens.create(name, grants))["token"])

    async def start(
        self,
        token: str,
        *hooks: dict[str, Any],
        handle: Handle | None = None,
        node: str | None = None,
        is_resumed: bool = False,
    ) -> Worker:
        """Start a worker, and wait until it is ready or refused."""
        worker, client = Worker(hooks, handle), await self.connect(token, node)
        self.start_soon(partial(worker.run, client, is_resumed=is_resumed))
        await self.eventually(lambda: worker.is_ready or worker.has_ended)
        return worker

    async def drain(self, worker: Worker) -> None:
        worker.drain()
        await self.eventually(lambda: worker.has_ended)
        assert worker.error is None

    async def order(self, key: str = "k", topic: str = "shop.orders") -> int:
        return await self.admin.publish(topic, b"{}", key=key)

    async def outcome(self, revision: int, handler: str = "shop.pack") -> str:
        handled = await self.admin.wait_handled(handler, revision, timeout="1m")
        return f"{handled.state}: {handled.because}" if handled.because else handled.state


def simulated(
    nodes: int = 1, hooks: Sequence[Any] = ()
) -> Callable[[Callable[[Teams], Awaitable[None]]], Callable[[], None]]:
    """Turn a scenario into a test. `hooks` run on the nodes."""

    def decorate(scenario: Callable[[Teams], Awaitable[None]]) -> Callable[[], None]:
        async def play(cluster: Cluster) -> None:
            async with trio.open_nursery() as nursery:
                async with AsyncExitStack() as stack:
                    teams = Teams(cluster, stack, nursery)
                    teams.admin = await teams.connect(None)
                    teams.admin = await teams.connect(await teams.token("admin", "admin"))
                    await scenario(teams)
                nursery.cancel_scope.cancel()

        def test() -> None:
            SimulatedCluster(1).run(play, hooks=hooks, nodes=nodes)

        return test

    return decorate


async def hang(request: AttemptRequest, delivery: Delivery) -> Outcome:
    await trio.sleep_forever()
