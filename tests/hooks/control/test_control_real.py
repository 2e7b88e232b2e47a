"""Handler queries on three real nodes, of which only one runs the event."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.calls import run_cli
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient

SETTINGS = """
[limits.hooks]
member_ttl = "3s"
keepalive = "500ms"
lease_margin = "500ms"

[[hooks.handlers]]
name = "stuck"
pattern = "slow.*"
type = "shell"
command = ["sleep", "25"]
timeout = "30s"

[[hooks.handlers]]
name = "quick"
pattern = "hooks.kv.*"
type = "shell"
command = ["true"]
"""


@pytest.mark.slow
async def test_explain_and_wait_work_on_every_node_after_a_kill(tmp_path: Path) -> None:
    """The partition's owner reports the running attempt, and the other nodes name the owner.

    After a kill, the next owner reports it. A wait on one node also sees work that another node
    did.
    """
    async with RealCluster(tmp_path, settings=SETTINGS) as cluster, cluster.client() as client:
        await until_members(client, "stuck", 3)
        revision = await client.publish("slow.a", b"", key="k")
        row = await explained(cluster, revision, "running")
        owner = row["owner"]
        others = [name for name in ("a", "b", "c") if name != owner]
        for name in others:
            async with cluster.client(name) as node_client:
                await node_client.get("k")  # a linearizable read, so that this node has the event
                (row,) = (await node_client.hooks.explain(revision, handler="stuck"))["handlers"]
                assert (row["stage"], row["owner"]) == ("elsewhere", owner)
        await cluster.kill(owner)
        assert (await explained(cluster, revision, "running", *others))["owner"] != owner
        async with cluster.client(others[0]) as node_client:
            for number in range(10):
                written = await node_client.put(f"k{number}", b"")
                assert (await node_client.wait_handled("quick", written, timeout="20s")).is_done


async def until_members(client: TrioClient, handler: str, count: int) -> None:
    """Wait until `count` nodes run the handler."""

    async def ask() -> bool:
        rows = {row["handler"]: row for row in await client.hooks.list()}
        return handler in rows and bool(rows[handler]["members"] == count)

    await until(ask, f"{count} members of {handler}")


async def explained(
    cluster: RealCluster, revision: int, stage: str, *labels: str
) -> dict[str, Any]:
    """Wait until `cluster hook explain` reports this stage, and return its row."""

    async def ask() -> dict[str, Any] | None:
        ran = await run_cli(
            cluster, "hook", "explain", str(revision), "--handler", "stuck", "--json", via=labels
        )
        if ran.returncode:
            return None
        row: dict[str, Any]
        (row,) = json.loads(ran.stdout)["handlers"]
        return row if row["stage"] == stage else None

    return await until(ask, f"event {revision} is {stage}")
