"""Events that become jobs on real nodes, while leaders are killed."""

from pathlib import Path

import pytest

from tests.cluster.core.node.hooks.node_settings import SETTINGS as HANDLERS
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import Event, TrioClient
from tremula.errors import TremulaError

SETTINGS = HANDLERS.replace("sample_handlers", "job_handlers")
ROUNDS = 2
EVENTS = 150


@pytest.mark.slow
async def test_each_event_is_exactly_one_job_though_leaders_die(tmp_path: Path) -> None:
    """The leader is killed during each round. No event is lost, and none becomes two jobs."""
    async with RealCluster(tmp_path, settings=SETTINGS) as cluster, cluster.client() as client:
        await client.queue("hooks").define(lease="2s", backoff=["100ms"])
        for number in range(ROUNDS):
            batch = [["work.a", f"{number}-{each % 20}", b"", None, None] for each in range(EVENTS)]
            await client.publish_batch(batch)
            leader = await cluster.leader()
            await cluster.kill(leader)
            await cluster.leader(other_than=leader)
            await cluster.start(leader)

        async def ended() -> bool:
            try:
                queue = await client.queue("hooks").info()
            except TremulaError:
                return False
            return queue is not None and queue["ended"] >= ROUNDS * EVENTS and not queue["waiting"]

        await until(ended, "every job has finished", timeout_s=120.0)
        submitted = await events(client, "hooks.job.submitted")
        assert len(submitted) == ROUNDS * EVENTS
        worked = await events(client, "work.a")
        done = await client.range(prefix="done/", limit=1000)
        wanted = sorted(f"done/{event.revision}/{event.key}" for event in worked)
        assert [entry.key for entry in done.entries] == wanted
        jobs = await client.queue("hooks").list(state="completed", limit=1000)
        assert len(jobs) == ROUNDS * EVENTS


async def events(client: TrioClient, topic: str) -> list[Event]:
    """Return all events of a topic."""
    pages = [page.events async for page in client.every_event(pattern=topic)]
    return [event for page in pages for event in page]
