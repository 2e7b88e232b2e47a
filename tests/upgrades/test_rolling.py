"""A cluster that runs hooks and workflows rolls from the last release, and back, under load."""

from pathlib import Path

import pytest
import trio

from tests.harness.previous_release import ENTRY_VERSION, previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, connect
from tests.upgrades.releases import restart

MODULE = """
from tremula import hook, workflow

@hook("deposits.made")
def deposit(context, cents: int) -> None:
    key = f"totals/{context.key}"
    context.store.put(key, (context.store.get(key, int) or 0) + cents)

@workflow("orders")
async def fulfil(run) -> int:
    before = await run.step("before", int, "1")
    await run.wait_for_signal("go")
    return before + await run.step("after", int, "2")
"""
SETTINGS = '[hooks]\nmodules = ["shop"]\n'
HOLD = {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": str(ENTRY_VERSION)}


@pytest.mark.slow
async def test_each_deposit_counts_once_and_runs_continue(tmp_path: Path) -> None:
    """One node returns to the last release before all are upgraded."""
    old = previous_release(tmp_path / "release")
    (tmp_path / "shop.py").write_text(MODULE)
    restarts = [("a", HOLD), ("b", HOLD), ("a", old), ("c", HOLD), ("a", HOLD)]
    deposits = 0
    has_rolled = trio.Event()

    async with RealCluster(tmp_path, settings=SETTINGS, environment=old) as cluster:
        endpoints = ",".join(str(cluster.endpoint(label)) for label in "abc")
        async with connect(endpoints, None) as client:

            async def is_registered() -> bool:
                handlers = await client.hooks.list()
                return len(handlers) == 2 and all(each["registered"] for each in handlers)

            async def deposit() -> None:
                nonlocal deposits
                while not has_rolled.is_set():
                    await client.publish("deposits.made", 1, key="ann", timeout=LONG)
                    deposits += 1
                    await trio.sleep(0.05)  # sleep: a pause between writes

            async def is_exact() -> bool:
                entry = await client.get("totals/ann")
                return entry is not None and int(entry.value) == deposits

            await until(is_registered)
            runs = []
            async with trio.open_nursery() as nursery:
                nursery.start_soon(deposit)
                for label, environment in restarts:
                    runs.append(await client.start_workflow("orders/fulfil"))
                    await restart(cluster, label, environment)
                has_rolled.set()
            await until(is_exact)
            for run in runs:
                await run.signal("go")
                assert await run.wait(timeout=LONG) == 3
            await cluster.until_converged()
