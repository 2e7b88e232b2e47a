"""Schedules on real nodes."""

from pathlib import Path

import pytest

from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.effects import publish, put

EVERY_MS = 1_000
SCHEDULES = 40
TIMES = 10


async def add_schedules(client: TrioClient) -> list[tuple[str, int]]:
    """Add schedules that fire a fixed number of times, and return all of their slots."""
    slots = []
    for number in range(SCHEDULES):
        name = f"s{number}"
        effect = publish(f"slots.{name}", b"")
        await client.schedules.add(name, f"{EVERY_MS}ms", effect, times=TIMES, missed="all")
        from_ms = (await client.schedules.info(name))["definition"]["timing"]["from_ms"]
        slots += [(name, from_ms + EVERY_MS * (n + 1)) for n in range(TIMES)]
    return slots


@pytest.mark.slow
async def test_killed_leaders_lose_and_repeat_no_slot(tmp_path: Path) -> None:
    """The next leader fires each missed slot once, and no slot fires early."""
    async with RealCluster(tmp_path) as cluster, cluster.client() as client:
        slots = await add_schedules(client)

        async def count_fired() -> int:
            return sum(each["fired"] for each in await client.schedules.list())

        async def until_more_fire(before: int) -> None:
            async def have_fired() -> bool:
                return await count_fired() > before

            await until(have_fired, f"more than {before} slots have fired")

        while (fired := await count_fired()) < len(slots):
            leader = await cluster.leader()
            await cluster.kill(leader)
            await until_more_fire(fired)
            await cluster.start(leader)
        pages = client.every_event(pattern="slots.*")
        events = [event async for page in pages for event in page.events]
        await cluster.until_converged()
    found = [(event.headers["schedule"], int(event.headers["slot-ms"])) for event in events]
    assert sorted(found) == sorted(slots)
    assert [event for event in events if event.wall_ms < int(event.headers["slot-ms"])] == []


@pytest.mark.slow
async def test_a_node_logs_what_a_schedule_does_not_run(tmp_path: Path) -> None:
    """The warnings of the state machine reach the log."""
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        await client.schedules.add("odd", "*/90 * * * *", put("k", "v"))
        await cluster.until_logged("a", "misleading step")
        await client.schedules.add("s", "1s", put("missing", "v", expected_revision=7))
        await cluster.until_logged("a", "run was rejected")
