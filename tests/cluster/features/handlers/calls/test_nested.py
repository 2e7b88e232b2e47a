"""`client.call` inside hooks, jobs and workflows."""

from typing import Any

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula import (
    Effect,
    HazardError,
    HookContext,
    JobContext,
    Run,
    hook,
    increment,
    job,
    workflow,
)
from tremula.testing import FakeCluster


@hook("charge")
async def charge(context: HookContext) -> Effect:
    return increment("charges")


@hook("sell")
def sell(context: HookContext) -> None:
    context.client.call(charge, idempotency_key=context.event_id)


@job("bills")
def bill(context: JobContext, key: str | None) -> None:
    context.client.call(charge, idempotency_key=key)


@workflow(loop="trio")
async def transfer(run: Run) -> None:
    client: Any = run.context.client

    async def step(name: str, **options: Any) -> None:
        async def function() -> None:
            await client.call(charge, idempotency_key=name)

        function.__name__ = name
        await run.step(name, function, **options)

    await step("safe", cancellable=False)
    await step("plain")
    await step("timeout", cancellable=False, timeout="1m")
    with trio.fail_after(60):
        await step("scope", cancellable=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: step("branch", cancellable=False))
    await client.call(charge, idempotency_key="outside of steps")


def test_the_fake_reports_a_hook_once(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The calls still work, and the message names the three correct forms."""
    monkeypatch.setenv("TREMULA_STRICT", "false")
    fake_cluster.run_hooks(sell, charge)
    for _ in range(2):
        fake_cluster.client.call(sell)
    (message,) = caplog.messages
    assert message.startswith("hazard nested_call in sell")
    assert all(form in message for form in ("one transaction", "send(", "run.call"))
    assert fake_cluster.effects() == [increment("charges")] * 2


def test_the_call_is_refused_before_it_is_sent(fake_cluster: FakeCluster) -> None:
    """A job needs only an idempotency key."""
    fake_cluster.client.publish("sell", b"")
    with pytest.raises(HazardError) as in_hook:
        fake_cluster.run_hooks(sell, charge)
    for key in ("given", None):
        fake_cluster.client.submit(bill, key)
    with pytest.raises(HazardError) as in_job:
        fake_cluster.run_jobs(bill)
    assert (in_hook.value.kind, in_job.value.kind) == ("nested_call", "call_without_key")
    assert fake_cluster.effects().count(increment("charges")) == 1


@pytest.mark.slow
def test_each_step_that_can_be_interrupted_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """So is the workflow's own code."""
    monkeypatch.setenv("TREMULA_STRICT", "false")

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await (await client.start_workflow(transfer)).wait()
            await cluster.sleep(1)
            (row,) = await client.hooks.list(search="transfer")
        nested = [each for each in row["hazards"] if each["kind"] == "nested_call"]
        steps = {each["function"].partition("/")[2] for each in nested}
        assert steps == {"", "plain", "timeout", "scope", "branch"}

    SimulatedCluster(1).run(scenario, hooks=[transfer, charge], nodes=1)
