"""Elections of the npm package etcd3, whose gRPC library sends GOAWAY with calls in flight."""

import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.harness.etcd.processes import Background, background
from tests.harness.etcd.programs import folder_of, program
from tests.harness.etcd.stores import Store

PROGRAMS = ("etcd3",)
pytestmark = pytest.mark.full

CANDIDATE = """
const { Etcd3 } = require("etcd3");
const [hosts, name] = process.argv.slice(1);
const client = new Etcd3({ hosts });
const campaign = client.election("job", 5).campaign(name);
campaign.on("elected", () => console.log("elected"));
campaign.getCampaignKey().then(() => console.log("campaigning"));
process.on("SIGTERM", () => campaign.resign().then(() => process.exit(0)));
"""


async def test_the_next_candidate_takes_over(store: Store, tmp_path: Path) -> None:
    """After a resignation and after a crash, and again once the store has lost its leader."""
    node = await store.follower()
    command = [program("etcd3", "node"), "--eval", CANDIDATE, store.urls[node]]
    environment = {"NODE_PATH": str(folder_of("etcd3") / "node_modules")}
    async with AsyncExitStack() as stack:

        async def campaign(name: str) -> Background:
            running = background([*command, name], tmp_path / f"{name}.log", environment)
            candidate = await stack.enter_async_context(running)
            await candidate.until_printed("campaigning")
            return candidate

        elected = await campaign("first")
        await elected.until_printed("elected")
        for turn, ending in enumerate([signal.SIGTERM, signal.SIGKILL] * 2):
            waiting = await campaign(f"candidate{turn}")
            if turn == 2:
                await store.kill_leader(sparing=node)
            assert "elected" not in waiting.output()
            await elected.stop(ending)
            await (elected := waiting).until_printed("elected")
