"""Hooks on real nodes: faulty handlers affect nothing else, and work continues when nodes stop."""

from pathlib import Path
from typing import Any

import pytest

from hooks.limits import DEFAULT_LIMITS
from proofs.real_data.verify import Change, check_runs, read_runs
from tests.cluster.core.node.hooks.node_settings import SETTINGS
from tests.harness.leaders import status_of
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient

FAULTY_HANDLERS = ("loops", "blocks", "kills")
EVENTS = 600
KEYS = 30
REPEATS_MAX = DEFAULT_LIMITS.unsettled_events_max + DEFAULT_LIMITS.attempts_in_flight_max


@pytest.mark.slow
async def test_handlers_that_loop_block_and_kill_do_not_disturb_raft(tmp_path: Path) -> None:
    """Each bad event becomes a dead letter, every good one is completed, the leader stays."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        await members(client, "good", 3)
        before = await status_of(cluster, await cluster.leader())
        for number in range(20):
            for topic in ("good", *FAULTY_HANDLERS):
                if topic == "good" or number == 10:
                    await client.publish(f"temper.{topic}", b"", key=f"{topic}-{number}")
        for handler in FAULTY_HANDLERS:
            await until_counters(client, handler, dead_letters=1)
        await until_counters(client, "good", completed=20)
        after = await status_of(cluster, await cluster.leader())
        assert (after["leader"], after["term"]) == (before["leader"], before["term"])


async def test_another_node_takes_over_from_one_that_was_killed(tmp_path: Path) -> None:
    """After kill -9 of a busy node, the others complete its events in order, each at least once."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        await members(client, "worker", 3)
        changes = await make_busy(client)
        await cluster.kill("b")
        await until_counters(client, "worker", completed=EVENTS)
        await members(client, "worker", 2)
        check(tmp_path, changes, REPEATS_MAX)


@pytest.mark.slow
async def test_nothing_runs_twice_after_a_graceful_stop(tmp_path: Path) -> None:
    """After SIGTERM, a busy node finishes its attempts and hands over, so each event runs once."""
    # Events also run again if a session expires during a stall.
    cluster = make_cluster(tmp_path, SETTINGS.replace("ttl_ms = 3000", "ttl_ms = 30000"))
    async with cluster, cluster.client() as client:
        await members(client, "worker", 3)
        changes = await make_busy(client)
        assert await cluster.stop("b") == 0
        await until_counters(client, "worker", completed=EVENTS)
        check(tmp_path, changes, 0)


def make_cluster(folder: Path, settings: str = SETTINGS) -> RealCluster:
    return RealCluster(folder, settings=settings, environment={"RUNS_FOLDER": str(folder)})


async def publish_work(client: TrioClient, events: int) -> list[Change]:
    """Publish events for a few keys, and return them in order."""
    topics = [f"work.{number % 3}" for number in range(events)]
    keys = [f"key-{number % KEYS}" for number in range(events)]
    batch = [[topic, key, b"", None, None] for topic, key in zip(topics, keys, strict=True)]
    first, count = await client.publish_batch(batch)
    assert count == events
    return [Change(first + n, topics[n], keys[n]) for n in range(events)]


async def make_busy(client: TrioClient) -> list[Change]:
    """Publish most events after some are completed, so that work is in flight on return."""

    async def ask() -> int:
        return int((await metrics(client))["worker"]["completed"])

    changes = await publish_work(client, EVENTS // 3)
    await until(ask, "some events are completed")
    return changes + await publish_work(client, EVENTS - len(changes))


async def until_counters(client: TrioClient, handler: str, **counters: int) -> None:
    """Wait until the handler's counters have these values. Fail if one exceeds its value."""

    async def ask() -> bool:
        row = (await metrics(client)).get(handler, {})
        assert all(row.get(name, 0) <= number for name, number in counters.items()), row
        return all(row.get(name) == number for name, number in counters.items())

    await until(ask, f"{handler} has {counters}")


async def members(client: TrioClient, handler: str, count: int) -> None:
    """Wait until `count` nodes share a handler's partitions."""

    async def ask() -> bool:
        return bool((await metrics(client)).get(handler, {}).get("members") == count)

    await until(ask, f"{count} members run {handler}")


async def metrics(client: TrioClient) -> dict[str, dict[str, Any]]:
    return {row["handler"]: row for row in await client.request("hooks.metrics")}


def check(folder: Path, changes: list[Change], repeats_max: int) -> None:
    for found in check_runs("worker", changes, read_runs(folder, "worker"), repeats_max):
        assert found.passed, f"{found.name}: {found.detail}"
