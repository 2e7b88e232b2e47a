"""A blocking call stops all tasks of its host, and no others."""

import pytest
import trio

from simulation.node.determinism import Scheduler
from simulation.testing import Cluster, SimulatedCluster


@pytest.mark.parametrize("seed", range(3))
def test_blocking_calls_add_up_on_one_host_and_do_not_delay_another(seed: int) -> None:
    """trio takes all these tasks from its queue before the first one blocks."""
    scheduler = Scheduler()
    times: dict[str, list[float]] = {"a": [], "b": []}

    async def block(host: str) -> None:
        times[host].append(trio.current_time())
        scheduler.spend(1)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for host in "aaab":
                with scheduler.on_host(host):
                    nursery.start_soon(block, host)

    scheduler.run(seed, main)
    assert times == {"a": [0, 1, 2], "b": [0]}


@pytest.mark.parametrize(("resume_s", "expected_s"), [(3, 2), (1, 1)])
def test_a_task_that_blocks_continues_when_the_call_ends_or_its_host_resumes(
    resume_s: float, expected_s: float
) -> None:
    """The task is in the queue again before the stall begins. `heal` resumes all hosts."""
    scheduler = Scheduler()
    times: list[float] = []

    async def block() -> None:
        scheduler.spend(2)
        await trio.lowlevel.checkpoint()
        times.append(trio.current_time())

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            with scheduler.on_host("a"):
                nursery.start_soon(block)
            await trio.sleep(resume_s)
            scheduler.resume("a")

    scheduler.run(0, main)
    assert times == [expected_s]


def test_a_node_that_a_test_crashes_restarts_without_waiting_for_its_fsync() -> None:
    """A crash ends the stall of its host."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("fast", b"")
            cluster.slow_disk("a", 40)
            with trio.move_on_after(3):
                await client.put("slow", b"")
            cluster.crash("a")
            cluster.heal()
            await cluster.settle(within_s=5)
            assert cluster.is_running("a")

    SimulatedCluster(0).run(scenario, nodes=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_healing_during_an_fsync_breaks_no_clock_invariant(seed: int) -> None:
    """The node may have stamped an entry with the time at which the fsync would have ended."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("fast", b"")
            cluster.slow_disk("a", 20)
            with trio.move_on_after(3):
                await client.put("slow", b"")
            cluster.heal()
            await cluster.sleep(20)  # its messages wait for that time
            await client.put("healed", b"")
        assert cluster.events("hooks.kv.>")[-1].key == "healed"

    SimulatedCluster(seed).run(scenario, nodes=1)
