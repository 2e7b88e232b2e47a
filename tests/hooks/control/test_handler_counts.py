"""Listings, metrics and `doctor` count the event of a job-mode handler by the state of its job."""

from typing import Any

import pytest

from cluster.features.support.diagnosis import state_findings
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.control import counted_hooks
from tremula.client import TrioClient

COUNTS = ("lag", "completed", "dead_letters_held", "dead_letters_ever")


async def counts(client: TrioClient, handler: str) -> tuple[int, ...]:
    """Return a handler's counts, after checking that all requests agree on them."""
    (listed,) = await client.hooks.list(search=handler)
    info = await client.hooks.info(handler)
    (metrics,) = await client.request("hooks.metrics", [handler])
    rows: list[Any] = [listed, info, {**metrics, "dead_letters_ever": metrics["dead_letters"]}]
    (found,) = {tuple(row[name] for name in COUNTS) for row in rows}
    return found


async def scrape(cluster: Cluster) -> list[str]:
    node = cluster._machine("a").node
    assert node is not None
    return (await node.metrics.render()).decode().splitlines()


@pytest.mark.slow
def test_dead_jobs_are_dead_letters_of_their_handler() -> None:
    """A retried job counts once it completes. A discarded one never does."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.put("broken", b"")
            for number in range(5):
                revision = await client.publish("orders.placed", b"", key=str(number))
            await client.publish("refunds.made", b"")
            await cluster.settle()
            assert await counts(client, "ship") == (0, 0, 5, 5)
            assert await counts(client, "refund") == (0, 1, 0, 0)
            assert [each.detail for each in state_findings(await client.hooks.list())] == [
                "ship: 5 dead letters"
            ]
            events = 'tremula_handler_events_total{handler="ship",outcome='
            expected = {f'{events}"completed"}} 0.0', f'{events}"dead_letter"}} 5.0'}
            assert expected <= set(await scrape(cluster))
            (row,) = (await client.hooks.explain(revision, handler="ship"))["handlers"]
            assert "became a job" in row["because"]
            letters = (await client.hooks.info("ship"))["letters"]
            assert [each["group"] for each in letters] == ["job.hooks"] * 5
            ids = [each["revision"] for each in letters]
            await client.delete("broken")
            await client.request("dlq.redrive", ["job.hooks", ids[:2]])
            await client.request("group.discard", ["job.hooks", ids[2:3]])
            await cluster.settle()
            assert await counts(client, "ship") == (0, 2, 2, 5)

    SimulatedCluster(0).run(scenario, hooks=[counted_hooks], nodes=1)


@pytest.mark.slow
def test_waiting_jobs_are_lag() -> None:
    """A cancelled job is neither waiting nor completed."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.group("job.hooks").pause()
            for number in range(19):
                await client.publish("orders.placed", b"", key=str(number))
            await cluster.eventually(lambda: len(cluster.events("hooks.job.submitted")) == 19)
            assert await counts(client, "ship") == (19, 0, 0, 0)
            assert await counts(client, "refund") == (0, 0, 0, 0)
            assert 'tremula_handler_lag_events{handler="ship"} 19.0' in await scrape(cluster)
            assert (await client.group("job.hooks").describe())["lag"] == 19
            job_id = cluster.events("hooks.job.submitted")[0].revision
            await client.request("job.cancel", ["hooks", [job_id]])
            await client.group("job.hooks").resume()
            await cluster.settle()
            assert await counts(client, "ship") == (0, 18, 0, 0)

    SimulatedCluster(0).run(scenario, hooks=[counted_hooks], nodes=1)


def test_the_handlers_of_a_queue_show_its_waiting_and_dead_jobs() -> None:
    """`doctor` reports the dead ones once, under the queue."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.submit("mail", "send")
            await cluster.settle()
            await client.group("job.mail").pause()
            await client.submit("mail", "send")
            assert await counts(client, "send") == (1, 0, 1, 1)
            (finding,) = state_findings(await client.hooks.list())
            assert finding.detail == "queue mail: 1 dead letter"
            assert finding.remedy == "cluster dlq list mail"

    SimulatedCluster(0).run(scenario, hooks=[counted_hooks], nodes=1)
