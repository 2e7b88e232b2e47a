"""Stopping a node while its handlers are busy."""

from collections.abc import Callable
from typing import Any

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

pytestmark = pytest.mark.slow

BUSY_S = 20.0
GRACE_S = 3.0  # how long a supervisor waits before it kills the node


@hook("work.*", start="earliest", timeout="30s", loop="trio")
async def works_long(context: HookContext) -> None:
    await trio.sleep(BUSY_S)


@hook("work.*", start="earliest", timeout="30s", scope="leader", loop="trio")
async def works_for_the_leader(context: HookContext) -> None:
    await trio.sleep(BUSY_S)


def _stopped(handler: Callable[..., Any]) -> bool:
    """Stop the leader while it runs the handler, and return whether leadership moved promptly.

    Also check that no attempt is interrupted or repeated.
    """

    async def scenario(cluster: Cluster) -> bool:
        async with cluster.client() as client:
            for number in range(12):
                await client.publish("work.todo", b"", key=str(number))
        old = cluster.leader
        await cluster.eventually(lambda: any(a.node == old for a in cluster.attempts()))
        cluster.stop(old)
        await cluster.sleep(GRACE_S)
        assert any(a.node == old and a.is_running for a in cluster.attempts())
        has_handed_over = await cluster.wait_leader(0.1) != old
        await cluster.eventually(lambda: not cluster.is_running(old))
        assert await cluster.wait_leader() != old
        await cluster.settle(120)
        assert len(cluster.attempts()) == 12
        return has_handed_over

    return SimulatedCluster(1).run(scenario, hooks=[handler])


def test_another_node_leads_before_the_handlers_have_finished() -> None:
    """Leadership is transferred before draining, because the node may be killed soon."""
    assert _stopped(works_long)


def test_leader_scoped_handlers_finish_before_the_transfer() -> None:
    """Leader-scoped attempts finish before the transfer, or the next leader would repeat them."""
    assert not _stopped(works_for_the_leader)
