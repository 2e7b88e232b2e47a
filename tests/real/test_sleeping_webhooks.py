"""Webhooks fall asleep and wake on real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hooks.receiver import running_receiver
from tests.real.processes import RealCluster
from tests.real.test_stored_webhooks_real import OPENED, arrived
from tests.waiting import until

SETTINGS = OPENED + "[limits.hooks]\nwebhook_idle_ms = 200\n"
COUNT = 9


@pytest.mark.slow
async def test_sleeping_webhooks_wake_although_a_node_is_dead(tmp_path: Path) -> None:
    """They have no members while they sleep."""
    with running_receiver() as receiver:
        cluster = RealCluster(tmp_path, settings=SETTINGS)
        async with cluster, cluster.client("a") as client:

            async def are_asleep() -> bool:
                rows = await client.hooks.list()
                return all(row["completed"] == 1 and not row["members"] for row in rows)

            for number in range(COUNT):
                await client.webhooks.create(receiver.url, f"shop.{number}.>", name=f"s{number}")
                await client.publish(f"shop.{number}.paid", b"1")
            await until(are_asleep, "all have got their event, and sleep")
            assert await client.request("hooks.list", [True]) == []
            assert all(row["defined_here"] for row in await client.hooks.list())
            await cluster.kill("c")
            for number in range(COUNT):
                await client.publish(f"shop.{number}.paid", b"2")
            await arrived(receiver, 2 * COUNT)
