"""`Retry` in the Celery guide, in hooks and in loops. tests/conformance/ covers the workers."""

import importlib.util
import re
import sys
from pathlib import Path

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.harness.paths import ROOT
from tremula import GiveUp, HookContext, Retry, Snooze, hook
from tremula.testing import FakeCluster, LocalCluster


def test_the_celery_guide_charges_once(tmp_path: Path) -> None:
    """The code below the retry does not run."""
    guide = (ROOT / "docs/guides/from-celery-or-cron.md").read_text()
    (example,) = re.findall(r"## Retry a job\s+```python(.*?)```", guide, re.DOTALL)
    outages = [ConnectionError(), ConnectionError()]
    charges: list[int] = []

    def reserve(order: int) -> None:
        if outages:
            raise outages.pop()

    (tmp_path / "orders.py").write_text(example)
    spec = importlib.util.spec_from_file_location("orders", tmp_path / "orders.py")
    orders = importlib.util.module_from_spec(spec)
    orders.reserve = reserve
    orders.charge = charges.append
    spec.loader.exec_module(orders)
    pay = orders.pay
    with FakeCluster() as cluster:
        handle = cluster.client.submit(pay, 7)
        while cluster.run_jobs(pay, scheduled=True, raise_errors=False):
            pass
        assert (charges, handle.info()["attempt"]) == ([7], 3)


@hook("orders.placed", max_attempts=2)
def busy(context: HookContext) -> None:
    raise Retry("1h")


@pytest.mark.slow
def test_a_hook_retries_after_the_delay() -> None:
    """The attempt counts."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish("orders.placed", b"")
        await cluster.advance("59m")
        assert len(cluster.attempts("busy")) == 1
        await cluster.advance("3h")
        assert len(cluster.attempts("busy")) == 2

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


@pytest.mark.slow
def test_a_with_block_ends_like_a_function() -> None:
    """`Snooze`, `Retry` and `GiveUp` mean the same there."""
    with LocalCluster() as cluster:
        handle = cluster.client.submit("loop", "any", backoff="1h")
        with cluster.client.jobs("loop") as jobs:
            for error in (Snooze(), Retry("1ms"), GiveUp("no")):
                with next(jobs):
                    raise error
        assert (handle.info()["state"], handle.info()["attempt"]) == ("dead", 2)
