"""Shaping across nodes: held events during a rebalance, and cluster-wide rate limits."""

import pytest
import trio
from trio.testing import MockClock

from tests.harness.waiting import until
from tests.hooks.fleet import assert_in_order, returns_immediately, running_fleet, takes_10_ms
from tremula.runtime.api.context import HookContext

KEYS = [f"k{number}" for number in range(12)]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["stop", "kill"])
@pytest.mark.parametrize("shape", [{"debounce": "2s"}, {"throttle": "3s"}])
async def test_newest_held_event_survives_the_loss_of_its_node(
    shape: dict[str, int], end: str, clock: MockClock
) -> None:
    """If a node stops or crashes while holding events, the newest event of each key is still
    handled, and no older one after it."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms, **shape)
        a, _, _ = await fleet.start("a", "b", "c")
        await trio.sleep(2)
        newest: dict[str, int] = {}
        for turn in range(6):
            for key in KEYS:
                newest[key] = fleet.cluster.put(key)
            await trio.sleep(0.3)
            if turn == 3:
                fleet.nursery.start_soon(a.stop if end == "stop" else a.kill)
        await fleet.until_done("h")
        last = {run.key: run.revision for run in fleet.ended}
        assert last == newest
        assert len(fleet.ended) < 4 * len(KEYS), "most are coalesced"
        assert_in_order(fleet, "h")


@pytest.mark.slow
async def test_rate_limit_applies_across_nodes(clock: MockClock) -> None:
    """Three nodes together stay within the rate, apart from one initial start each."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, rate="10/s")
        await fleet.start("a", "b", "c")
        await trio.sleep(2)
        for number in range(200):
            fleet.cluster.put(f"k{number}")
        began = trio.current_time()
        await fleet.until_done("h")
        seconds = trio.current_time() - began
        assert len(fleet.ended) == 200
        # Unused allowance accumulates for at most one period.
        assert 10 * seconds + 10 + 3 >= 200
        assert seconds < 45, "each node processes only its own partitions"


async def test_context_has_the_number_of_coalesced_events(clock: MockClock) -> None:
    """`context.coalesced` counts the earlier events that were not handled separately."""
    seen: list[int] = []

    async def counts(context: HookContext) -> None:
        seen.append(context.coalesced)

    async with running_fleet() as fleet:
        fleet.add_handler("h", counts, debounce="500ms")
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        for _ in range(5):
            fleet.cluster.put("k")
        await fleet.until_done("h")
        assert seen == [4]
        assert a.service.works[0].metrics.completed == 5


async def test_batches_reach_a_handler_whole_and_commit_once(clock: MockClock) -> None:
    """Every event is in one batch, in order per key, and completed."""
    batches: list[list[int]] = []

    async def collects(context: HookContext) -> None:
        batches.append([delivery.revision for delivery in context.deliveries])

    async with running_fleet() as fleet:
        fleet.add_handler("h", collects, batch_max=10, batch_wait="100ms", partitions=2)
        await fleet.start("a", "b")
        for number in range(100):
            fleet.cluster.put(f"k{number % 9}")
        await fleet.until_done("h")
        handled = [revision for batch in batches for revision in batch]
        assert sorted(handled) == list(range(1, 101))
        assert all(batch == sorted(batch) for batch in batches)
        assert len(batches) < 40
        assert fleet.cluster.describe_group("h")["completed"] == 100
