"""Stopping a hook service that has no lanes, as on a node whose webhooks all sleep."""

import trio
from trio.testing import MockClock

from hooks.execution.service import HookService
from tests.hooks.fake_cluster import FakeCluster, FakePort


async def test_a_service_without_lanes_stops_without_waiting_for_a_timeout(
    autojump_clock: MockClock,
) -> None:
    """It has no checkpoint whose response would wake it again."""
    service = HookService(FakePort(FakeCluster(), "a"), [], {}, boot_id="1")
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        await service.wait_settled()
        with trio.move_on_after(service.limits.settle_ms_max / 2000) as scope:
            await service.stop()
        nursery.cancel_scope.cancel()
    assert not scope.cancelled_caught
