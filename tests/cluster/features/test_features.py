"""Schedules, delayed events, consumer groups and jobs on a real cluster, without faults. The slow
tier runs each of them while leaders are killed."""

from pathlib import Path

import pytest

from tests.harness.processes import RealCluster

SCHEDULE = '[[hooks.schedules]]\nname = "tick"\nwhen = "1s"\npublish = "timed.tick"\n'


@pytest.mark.slow
async def test_timed_events_reach_a_group_and_a_job_completes(tmp_path: Path) -> None:
    """All nodes have the same state afterwards."""
    async with RealCluster(tmp_path, settings=SCHEDULE) as cluster, cluster.client() as client:
        await client.group("timed").create("timed.>")
        await client.publish_later("timed.delayed", b"", delay="100ms")
        async with client.group("timed").consume() as consumer:
            missing = {"timed.tick", "timed.delayed"}
            while missing:
                missing.discard((await anext(consumer)).event.topic)

        submitted = await client.submit("mail", "send")
        async with client.jobs("mail") as jobs:
            (await jobs.take()).complete_nowait("sent")
            assert await submitted.wait() == "sent"
        await cluster.until_converged()
