"""No poll lies between a request and the end of a job or run. The time is virtual."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from cluster.core.node.timers import POLL_INTERVAL_MIN_S
from simulation.options import Options
from tests.cluster.workflows import prompt_flows
from tremula.errors import JobFailed
from tremula.testing import Cluster, SimulatedCluster

PAUSES_S = (0.151, 0.168, 0.185)  # in different phases of each poll


@pytest.fixture(autouse=True)
def fast_links_and_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let only timers take time."""
    draw = Options.draw_node

    def draw_fast(*args: Any) -> Options:
        return replace(draw(*args), latency_s=(1e-5, 0), fsync_s=(1e-5, 0))

    monkeypatch.setattr(Options, "draw_node", draw_fast)


@pytest.mark.parametrize(
    ("name", "action"),
    [
        ("endless", "cancel"),
        ("suspended", "cancel"),
        ("suspended", "publish"),
        ("in_step", "cancel"),
        ("busy_on_asyncio", "publish"),
        ("busy_on_trio", "publish"),
    ],
)
def test_the_end_waits_for_no_poll(name: str, action: str) -> None:
    """It comes sooner than even the shortest poll could bring it."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for pause_s in PAUSES_S:
                handle = await client.submit("q", name)
                await cluster.sleep(pause_s)
                began = cluster.now
                await (handle.cancel() if action == "cancel" else client.publish("go", b""))
                with suppress(JobFailed):
                    await handle.wait()
                took_s = cluster.now - began
                state = (await handle.info())["state"]
                assert state == ("cancelled" if action == "cancel" else "completed")
                assert took_s < POLL_INTERVAL_MIN_S

    SimulatedCluster(0).run(scenario, hooks=[prompt_flows.__name__], nodes=1)
