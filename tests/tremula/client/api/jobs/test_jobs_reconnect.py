"""Workers whose connections are cut, or whose session is lost, on a fake cluster."""

import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tremula.effects import submit

pytestmark = pytest.mark.idle_clock


async def test_a_worker_claims_again_after_its_connection_was_cut() -> None:
    """The worker loses no lease in repeated disconnects, so no job runs twice."""
    async with cluster_of(2) as cluster, client_of(cluster) as client:
        handles = await client.submit_many(submit("cut", "any", n) for n in range(200))
        done: list[int] = []

        async with client.jobs("cut", concurrency=4) as jobs:
            while len(done) < len(handles):
                job = await jobs.take()
                done.append(job.id)
                job.complete_nowait()
                if len(done) % 25 == 0:
                    cluster.cut()
        assert sorted(done) == [handle.id for handle in handles]
        queue = await client.queue("cut").info()
        assert (queue["ended"], queue["waiting"]) == (200, 0)


@pytest.mark.slow
async def test_a_worker_is_back_after_its_session_ended() -> None:
    """Its running job is cancelled, and it can take jobs again."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.submit("lost", "any")
        async with client.jobs("lost", "w") as jobs:
            job = await jobs.take()
            await client.request("group.leave", ["w", "job.lost"])
            while not job.cancelled:
                await client.submit("lost", "any")
                await trio.sleep(0.05)
            job.end_nowait()
            back = await jobs.take()
            assert back.id == job.id
            back.complete_nowait()
