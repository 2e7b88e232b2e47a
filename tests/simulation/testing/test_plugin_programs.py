"""The pytest plugin's client programs: faults that make their leases expire, and lock hooks."""

import runpy
from collections.abc import Callable

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tests.harness.paths import ROOT
from tremula import Client, LockLost
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

DOCS = ROOT / "docs"
FAULTS: dict[str, Callable[[Cluster], None]] = {
    "freeze": lambda cluster: cluster.freeze("worker", 60),
    "partition": lambda cluster: cluster.partition("worker", cluster.names),
    "crash": lambda cluster: cluster.crash("worker"),
    "power_loss": lambda cluster: cluster.power_loss("worker"),
}


@pytest.mark.slow
def test_the_example_of_the_guide_passes() -> None:
    """The guide quotes the example file, and its test passes."""
    path = DOCS / "examples" / "test_locks.py"
    source = path.read_text()
    assert source[source.index("async def") :] in (DOCS / "guides/testing-hooks.md").read_text()
    runpy.run_path(str(path))["test_a_paused_worker_writes_nothing"](SimulatedCluster(0))


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_makes_a_program_lose_its_lock(fault: str) -> None:
    """A hook sees the loss. A program that survives gets `LockLost`, and can lock again."""
    topics: list[str] = []
    losses: list[float] = []

    @hook("hooks.lock.*")
    def record(context: HookContext) -> None:
        topics.append(context.topic.removeprefix("hooks.lock."))

    async def worker(client: Client) -> None:
        while True:
            try:
                async with client.lock("x", ttl="1s"):
                    await trio.sleep_forever()
            except LockLost:
                losses.append(trio.current_time())

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("worker", worker)
        await cluster.eventually(lambda: topics)
        FAULTS[fault](cluster)
        await cluster.eventually(lambda: topics == ["acquired", "lost"], within_s=2)
        await cluster.sleep(1)
        assert len(losses) == (fault == "partition")
        cluster.heal()
        survives = fault in ("freeze", "partition")
        assert cluster.is_running("worker") == survives
        if not survives:
            cluster.spawn("worker", worker)
        await cluster.eventually(lambda: topics == ["acquired", "lost", "acquired"], within_s=10)
        assert len(losses) == survives

    SimulatedCluster(1).run(scenario, hooks=[record], nodes=1)


@pytest.mark.slow
def test_a_new_leader_keeps_the_deadline_of_a_lease() -> None:
    """In an idle cluster, a failover delays the expiry by the time without a leader."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("k", b"", lease=await client.leases.grant("3s"))
        granted_s = cluster.now
        await cluster.sleep(0.9)  # the leader logs its clock after a second
        cluster.crash(cluster.leader)
        crashed_s = cluster.now
        await cluster.wait_leader()
        outage_s = cluster.now - crashed_s
        await cluster.eventually(lambda: cluster.events("hooks.kv.ttl_expired"))
        assert cluster.now - granted_s - outage_s == pytest.approx(3.1, abs=0.25)

    SimulatedCluster(1).run(scenario)


def test_an_exception_in_a_program_fails_the_test() -> None:
    """The error names the program. Names are checked, and must be unique."""

    async def worker(client: Client) -> None:
        raise KeyError("a bug")

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("worker", worker)
        for name in ("worker", "a"):
            with pytest.raises(ValueError, match="is in use"):
                cluster.spawn(name, worker)
        with pytest.raises(ValueError, match='did you mean "worker"'):
            cluster.freeze("woker", 1)
        await cluster.sleep(1)

    with pytest.raises(KeyError, match='raised by the program "worker"'):
        SimulatedCluster(1).run(scenario, nodes=1)
