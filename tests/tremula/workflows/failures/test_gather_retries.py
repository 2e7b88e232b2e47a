"""What the retry of a dead run repeats when several of its branches have failed."""

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.tremula.workflows.failures import gathering_flows
from tests.tremula.workflows.failures.gathering_flows import COUNT, together
from tests.tremula.workflows.workers import LONG, fails

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("shape", "repeated", "result"),
    [
        ("steps", COUNT, None),
        ("calls", COUNT, None),
        ("children", COUNT, None),
        ("nested", COUNT, None),
        ("in a task group", COUNT, None),
        ("tasks", COUNT, None),
        ("results", 1, COUNT - 1),
        ("handled", 2, None),
        ("compensated", 2, None),
    ],
)
def test_one_retry_is_enough(
    shape: str, repeated: int, result: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Failures that the function has seen stay, and the compensation of any branch needs force."""
    monkeypatch.setenv("TREMULA_LOOP", "asyncio")
    entered: list[str] = []
    is_repaired = False

    def is_open(name: str) -> bool:
        if is_repaired:
            entered.append(name)
        return is_repaired

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_repaired
        async with cluster.client() as client:
            handle = await client.start_workflow(together, shape)
            await fails(handle, "closed")
            await cluster.sleep("3s")
            is_repaired = True
            needs_force = (await handle.timeline())["is_compensated"]
            assert needs_force == (shape == "compensated")
            await handle.retry(force=needs_force)
            assert await handle.wait(timeout=LONG) == result

    SimulatedCluster(1).run(
        scenario, hooks=[gathering_flows], nodes=1, loop="trio", outside={"is_open": is_open}
    )
    assert sorted(map(int, entered)) == list(range(repeated))
