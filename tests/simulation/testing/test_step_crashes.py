"""`--tremula-crash-steps` finds what is not safe to repeat. This module is also the hook module."""

from collections import Counter

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.harness.paths import ROOT
from tests.harness.pytest_process import run_pytest
from tremula import BlockingRun, HookContext, Run, current_step, job, publish, workflow

_charged: set[str] = set()


def bank(what: str) -> None:
    raise AssertionError("replaced through `outside`")


def charge_unless_remembered() -> None:
    if not _charged:
        bank("remembered")
        _charged.add("order")


@job("orders")
def label(context: HookContext) -> list[bytes]:
    bank("child")
    return [b"\xff"]  # can be stored only if the simulator keeps the annotation


@workflow("orders")
def blocking(run: BlockingRun) -> None:
    run.step("charge", bank, "sync")


@workflow("orders")
async def fulfil(run: Run) -> None:
    await run.step("charge", charge_unless_remembered)
    await run.step("keyed", lambda: bank(current_step().idempotency_key))
    await run.sleep("rest", "1d")
    assert await run.child("label", label) == [b"\xff"]
    await run.child("blocking", blocking)
    await run.step("announce", publish, "done", b"")


@pytest.mark.slow
@pytest.mark.parametrize(("crash_steps", "times"), [(False, 1), (True, 2)])
def test_steps_repeat_but_their_effects_do_not(crash_steps: bool, times: int) -> None:
    """Async steps, sync steps and child jobs repeat, and a module's memory does not prevent it."""
    calls: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.start_workflow(fulfil)
        await cluster.advance("1d")
        assert len(cluster.events("done")) == 1

    simulated = SimulatedCluster(0, crash_steps=crash_steps)
    simulated.run(scenario, hooks=[__name__], nodes=1, outside={"bank": calls.append})
    assert list(Counter(calls).values()) == [times] * 4


@pytest.mark.slow
@pytest.mark.costly
def test_the_order_flow_passes_its_test_with_crashes() -> None:
    """The option adds a second run of the example's test."""
    folder = ROOT / "examples/order_flow"
    code, output = run_pytest(folder, "--tremula-crash-steps")
    assert code == 0, output
    assert "2 passed" in output
