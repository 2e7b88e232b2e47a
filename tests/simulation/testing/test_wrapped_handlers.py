"""The testing fixture runs and records a handler behind a sync wrapper like any async handler."""

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula import HookContext, hook


async def _reserve(context: HookContext, value: str) -> None:
    await trio.sleep(0.5)
    if context.attempt == 1:
        raise ValueError("not yet")
    await context.client.put("reserved", value)


@pytest.mark.slow
def test_an_attempt_lasts_until_the_returned_coroutine_ends() -> None:
    """The coroutine gets the async client, and its exception is the attempt's outcome."""
    handler = hook("orders.*", name="reserve", loop="trio")(
        lambda context: _reserve(context, "yes")
    )

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("orders.placed", b"")
            await cluster.settle()
            assert await client.get("reserved") is not None
        outcomes = [attempt.outcome for attempt in cluster.attempts("reserve")]
        assert outcomes == ["raised ValueError: not yet", "returned"]

    SimulatedCluster(0).run(scenario, hooks=[handler])
