"""An fsync in a simulated thread is durable only at its end."""

import pytest
import trio

from cluster.core.raft.log import LogStore
from simulation.testing import Cluster, SimulatedCluster
from tests.simulation.mutants.mutant import edit
from tremula.errors import OutcomeUnknown

pytestmark = pytest.mark.slow


async def commit_in_threads(cluster: Cluster) -> None:
    cluster.slow_disk("a", 0.01)
    async with cluster.client() as client:
        for _ in range(10):
            await client.put("warm", b"")


async def hang(cluster: Cluster) -> None:
    async with cluster.client() as client:
        await client.put("k", b"old")
        await commit_in_threads(cluster)
        await cluster.sleep(5)  # a checkpoint that is still due would block the event loop instead
        cluster.slow_disk("a", 15)
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"new")
        cluster.heal()


def test_a_commit_that_hangs_is_not_acknowledged() -> None:
    """The event loop waits for the thread."""
    SimulatedCluster(0).run(hang, nodes=1)


def test_a_node_that_does_not_wait_for_its_thread_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The thread has made all its calls by then, so only the time of its fsync shows the bug."""
    edit("a_hanging_commit_counts", LogStore.finish_commit, "commit.write()", "pass")(monkeypatch)
    with pytest.raises(AssertionError, match="has not synced a commit"):
        SimulatedCluster(0).run(hang, nodes=1)


@pytest.mark.parametrize(("cut_after_s", "may_be_lost"), [(0.4, True), (0.6, False)])
def test_a_power_cut_can_undo_a_commit_until_it_ends(cut_after_s: float, may_be_lost: bool) -> None:
    """The fsync takes 0.5 s."""

    async def scenario(cluster: Cluster) -> None:
        lost = []
        for key in "wxyz":
            async with cluster.client() as client:
                await client.put("session", b"")
                await commit_in_threads(cluster)
                await cluster.sleep(0.1)
                cluster.slow_disk("a", 0.5)
                with trio.move_on_after(cut_after_s):
                    await client.put(key, b"v")
                    await trio.sleep_forever()
                cluster.power_loss("a")
            cluster.heal()
            cluster.restart("a")
            async with cluster.client() as client:
                lost.append(await client.get(key) is None)
        assert any(lost) == may_be_lost

    SimulatedCluster(0).run(scenario, nodes=1)
