"""No poll lies between a request and its result. Measured times are virtual."""

import threading
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Any

import pytest
import trio

from cluster.core.node.timers import POLL_INTERVAL_MIN_S
from simulation.options import Options
from tests.harness.waiting import until
from tests.tremula.workflows import prompt_flows
from tests.tremula.workflows.workers import fails, working
from tremula import BlockingRun, current_step, workflow
from tremula.errors import JobFailed
from tremula.testing import Cluster, SimulatedCluster
from tremula.workflows import scheduler

PAUSES_S = (0.151, 0.168, 0.185)  # in different phases of each poll


@pytest.fixture(autouse=True)
def fast_links_and_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let only timers take time."""
    draw = Options.draw_node

    def draw_fast(*args: Any) -> Options:
        return replace(draw(*args), latency_s=(1e-5, 0), fsync_s=(1e-5, 0))

    monkeypatch.setattr(Options, "draw_node", draw_fast)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "action"),
    [
        ("endless", "cancel"),
        ("suspended", "cancel"),
        ("suspended", "publish"),
        ("in_step", "cancel"),
        ("in_late_step", "cancel"),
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


def test_a_delayed_redelivery_waits_for_no_poll() -> None:
    """The node wakes the parked fetch when the event is due."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            group = client.group("g")
            await group.create("t", mode="competing", start="earliest")
            await client.publish("t", b"")
            async with group.consume(auto_ack=False) as deliveries:
                delivery = await anext(deliveries)
                for pause_s in PAUSES_S:
                    due = cluster.now + pause_s
                    await delivery.nack(f"{round(pause_s * 1000)}ms")
                    delivery = await anext(deliveries)
                    assert cluster.now == pytest.approx(due, abs=POLL_INTERVAL_MIN_S)

    SimulatedCluster(0).run(scenario, nodes=1)


@pytest.mark.slow
def test_the_end_of_an_erasure_waits_for_no_poll() -> None:
    """A client that waits learns of it as soon as one that reads it all the time."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            erasure_id = await client.erasures.start(key="k")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.erasures.wait, erasure_id)
                while (await client.erasures.get(erasure_id))["state"] != "done":
                    await cluster.sleep(0.001)
                done_at = cluster.now
            assert cluster.now - done_at < POLL_INTERVAL_MIN_S

    SimulatedCluster(0).run(scenario, nodes=1)


async def test_a_sync_step_is_notified_of_its_cancellation(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends although its worker never polls."""
    monkeypatch.setattr(scheduler, "POLL_S", inf)
    has_begun = threading.Event()

    def copy() -> None:
        while not current_step().cancelled:
            has_begun.set()
            threading.Event().wait(0.01)

    @workflow("notified")
    def copies(run: BlockingRun) -> None:
        run.step("copy", copy)
        run.sleep("rest", "1h")

    async with working(endpoint, copies) as client:
        handle = await client.start_workflow(copies)
        await until(has_begun.is_set)
        await handle.cancel()
        await fails(handle, "cancelled")
