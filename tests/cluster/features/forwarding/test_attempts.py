"""Single attempts of a forwarding handler."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from cluster.core.config.server_limits import ServerLimits
from cluster.features.forwarding.handler import Forwarder, _rewind
from tests.cluster.client_cluster import client_of, cluster_of
from tests.harness.entries import Driver
from tremula import HookContext, put
from tremula.client import TrioClient
from tremula.runtime.api.delivery import to_delivery

TRACES = [f"00-{digit * 32}-{digit * 16}-01" for digit in "12"]


class Route:
    """A source and a target. It also gives the handler its client and its log."""

    def __init__(self, source: TrioClient, target: TrioClient) -> None:
        self.source = source
        self.target = target
        self.logged: list[str] = []

    def of_async(self, origin: object) -> TrioClient:
        return self.source

    of_sync = of_async

    def warning(self, message: str, /, **fields: object) -> None:
        self.logged.append(message)

    error = warning

    async def context(self, first: int, count: int = 1, name: str = "east") -> HookContext:
        page = await self.source.read_events(first, limit=count)
        return HookContext(
            deliveries=tuple(map(to_delivery, page.events)),
            handler="forward",
            attempt=1,
            fencing_token=1,
            cluster_id=name,
            log=self,
            clients=self,
        )

    async def forward(
        self, first: int, count: int = 1, name: str = "east", keys: str | None = None
    ) -> None:
        async def connect(settings: object) -> TrioClient:
            return self.target

        context = await self.context(first, count, name)
        await Forwarder(connect, int).run(context, {"keys": keys, "target_topic": None})

    async def arrived(self, prefix: str) -> list[Any]:
        page = await self.target.read_events(1)
        return [event for event in page.events if str(event.key).startswith(prefix)]


@asynccontextmanager
async def open_route(target_limits: ServerLimits | None = None) -> AsyncIterator[Route]:
    async with (
        cluster_of(1) as here,
        cluster_of(1, target_limits) as there,
        client_of(here) as source,
        client_of(there) as target,
    ):
        yield Route(source, target)


@pytest.mark.parametrize(("operations_max", "parts"), [(1_000, 1), (200, 2)])
@pytest.mark.idle_clock
async def test_a_transaction_is_mirrored_whole(operations_max: int, parts: int) -> None:
    """The batch ends inside it. A target with a lower limit gets parts, with a warning."""
    async with open_route(ServerLimits(batch_operations_max=operations_max)) as route:
        await route.forward(await route.source.put("shop/first", ""), keys="shop/")
        traced = route.source.with_meta(traceparent=TRACES[0])
        _, revisions = await traced.txn([], [put(f"shop/n{n}", "") for n in range(300)])
        for first in revisions[::128]:
            await route.forward(first, 128, keys="shop/")
        events = await route.arrived("shop/n")
    assert [event.traceparent for event in events] == [TRACES[0]] * 300
    assert len({event.log_index for event in events}) == parts
    assert len(route.logged) == parts - 1


@pytest.mark.idle_clock
async def test_each_event_of_a_batch_keeps_its_trace() -> None:
    """They still need only one transaction."""
    traces = [*TRACES, None] * 3
    async with open_route() as route:
        revisions = [await route.source.publish("t", "", key="k", traceparent=t) for t in traces]
        await route.forward(revisions[0], len(traces))
        events = await route.arrived("k")
    assert [event.traceparent for event in events] == traces
    assert len({event.log_index for event in events}) == 1


@pytest.mark.parametrize(("version", "traces"), [(12, TRACES[:1]), (13, TRACES), (13, [7])])
def test_unusable_traceparents_are_malformed(version: int, traces: list[object]) -> None:
    """The handler sends the transaction without them after this code."""
    assert (
        Driver(version=version).do("txn", [], [["put", "k", b""]], [], traces).code == "malformed"
    )


@pytest.mark.idle_clock
async def test_two_relays_for_one_source_are_reported() -> None:
    """The source itself does not forward to the target."""
    async with open_route() as route:
        revision = await route.source.publish("t", "", headers={"tremula-path": "north"})
        for _ in range(2):
            await route.forward(revision, name="east")
        assert not route.logged
        await route.forward(revision, name="west")
    assert "give each change one route" in route.logged[0]


@pytest.mark.idle_clock
async def test_a_refused_rewind_is_reported() -> None:
    """After a restore of the target, the handler then continues where it is."""
    async with open_route() as route:
        context = await route.context(await route.source.publish("t", ""))
        assert not await _rewind(context, 1)
    assert route.logged == ["cannot return to the other cluster's position"]
