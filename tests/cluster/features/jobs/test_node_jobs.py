"""Job handlers on simulated nodes under faults."""

from contextlib import suppress

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.cluster.features.jobs import job_hooks
from tremula.errors import JobFailed, TremulaError

pytestmark = pytest.mark.slow

ORDERS = [f"order-{number}" for number in range(8)]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(6))
def test_each_event_is_exactly_one_job(seed: int) -> None:
    """Under faults each event becomes exactly one job, whose handler sees the original event."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.chaos(seconds=4), cluster.client() as client:
            for order in ORDERS:
                with suppress(TremulaError):  # only the events that reached the log count
                    await client.publish("orders.placed", b"paid", key=order)
                await cluster.sleep(0.3)
        await cluster.settle()
        placed = {f"invoiced/{e.key}/{e.revision}" for e in cluster.events("orders.placed")}
        jobs = [event.data for event in cluster.events("hooks.job.submitted")]
        assert [data[0] for data in jobs] == ["hooks"] * len(placed)
        writes = cluster.events("hooks.kv.write_committed")
        assert sorted(event.key or "" for event in writes) == sorted(placed)
        assert all(event.data[0] == b"paid" for event in writes)

    SimulatedCluster(seed).run(scenario, hooks=[job_hooks])


@pytest.mark.parametrize("seed", range(2))
def test_handler_runs_the_jobs_of_a_queue(seed: int) -> None:
    """The return value is the job's result, a failure is retried, and `GiveUp` dead-letters the
    job."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            mail = await client.submit("mail", "send", {"to": "ann"})
            failing = await client.submit("mail", "fail_once", backoff=["1s"])
            hopeless = await client.submit("mail", "give_up")
            unknown = await client.submit("mail", "nobody_has_this")
            assert await mail.wait() == {"sent to": "ann", "attempt": 1}
            assert (await mail.info())["log"] == "sending\n"
            assert await failing.wait() == 2
            await cluster.sleep(1)
            assert (await hopeless.info())["state"] == "dead"
            assert "hopeless" in (await hopeless.info())["failures"][0]["error"]
            info = await unknown.info()
            assert (info["state"], info["attempt"]) == ("scheduled", 0)
            assert await unknown.cancel()
        await cluster.settle()

    SimulatedCluster(seed).run(scenario, hooks=[job_hooks])


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(2))
def test_a_node_that_is_cut_off_stops_its_job_before_another_begins(seed: int) -> None:
    """A partitioned node stops its job, because another node may be about to claim it."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            long = await client.submit("long", "export")
            await cluster.eventually(lambda: cluster.attempts("export"))
            (first,) = cluster.attempts("export")
            cluster.partition(first.node, [n for n in cluster.names if n != first.node])
            await cluster.eventually(lambda: cluster.attempts("export")[1:], within_s=60)
            second = cluster.attempts("export")[1]
            assert first.ended_s is not None
            assert first.ended_s < second.began_s
            assert second.node != first.node
            cluster.heal()
            assert await long.wait(timeout="2m") == 2

    SimulatedCluster(seed).run(scenario, hooks=[job_hooks])


@pytest.mark.costly
def test_a_node_that_stops_hands_its_job_back() -> None:
    """A job that outlasts the drain restarts on another node without using up an attempt."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            long = await client.submit("long", "export")
            await cluster.eventually(lambda: cluster.attempts("export"))
            cluster.stop(cluster.attempts("export")[0].node)
            assert await long.wait(timeout="3m") == 1
            assert len(cluster.attempts("export")) == 2

    SimulatedCluster(0).run(scenario, hooks=[job_hooks])


@pytest.mark.parametrize("has_rule", [False, True])
def test_a_stopping_node_accepts_the_writes_of_its_handlers(has_rule: bool) -> None:
    """Otherwise their attempts could not finish. Veto rules give writes another path."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            if has_rule:
                await client.vetoes.set("allow", "true", keys="written")
            handle = await client.submit("long", "write_late")
            await cluster.eventually(lambda: cluster.attempts("write_late"))
            cluster.stop(cluster.attempts("write_late")[0].node)
            await handle.wait(timeout="3m")
            assert len(cluster.attempts("write_late")) == 1

    SimulatedCluster(0).run(scenario, hooks=[job_hooks])


def test_a_cancelled_job_ends_at_once() -> None:
    """Cancelling a job cancels its async handler."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            long = await client.submit("long", "export")
            await cluster.eventually(lambda: cluster.attempts("export"))
            await long.cancel()
            with pytest.raises(JobFailed, match="cancelled"):
                await long.wait(timeout="5s")

    SimulatedCluster(0).run(scenario, hooks=[job_hooks])


def test_removed_queue_is_recreated() -> None:
    """Workers rejoin a removed queue without help."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.queue("mail").remove()
            await cluster.sleep(1)
            mail = await client.submit("mail", "send", {"to": "ann"})
            assert (await mail.wait(timeout="20s"))["attempt"] == 1

    SimulatedCluster(0).run(scenario, hooks=[job_hooks])


def test_removing_a_queue_stops_its_running_job(caplog: pytest.LogCaptureFixture) -> None:
    """The handler's only slot is free again. The workers' loop does not bypass the node's log."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.submit("long", "export")
            await cluster.eventually(lambda: cluster.attempts("export"))
            await client.queue("long").remove()
            await cluster.eventually(lambda: cluster.attempts("export")[0].ended_s, within_s=1)
            await client.submit("long", "export")
            await cluster.eventually(lambda: cluster.attempts("export")[1:], within_s=10)
            cluster.stop(cluster.attempts("export")[1].node)
            await cluster.eventually(lambda: cluster.attempts("export")[1].ended_s, within_s=45)

    SimulatedCluster(0).run(scenario, hooks=[job_hooks])
    assert not caplog.records
