"""An operator finds and cancels the timers whose function a node's reload has removed."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.harness.processes import RealCluster
from tests.harness.waiting import until

SETTINGS = '[hooks]\nmodules = ["shop"]\n'
KEPT = """
from tremula import HookGroup, publish_later

carts = HookGroup("carts")

@carts.hook("filled")
def fill(context, topic: str):
    return [publish_later(topic, "", key=context.key, delay="1d", name=str(n)) for n in range(50)]
"""
REMOVED = """
@carts.hook("abandoned")
def empty(context):
    pass
"""


@pytest.mark.slow
async def test_stuck_timers_are_reported_and_cancelled_together(tmp_path: Path) -> None:
    """They fill more than a page, and the healthy ones stay."""
    (tmp_path / "shop.py").write_text(KEPT + REMOVED)
    async with RealCluster(tmp_path, "a", settings=SETTINGS) as cluster, cluster.client() as client:

        async def as_json(command: str, *options: str) -> Any:
            done = await cluster.cli("hook", command, "carts", "--json", *options)
            return json.loads(done.stdout)

        async def is_running() -> bool:
            return any(each["members"] for each in await client.hooks.list())

        await until(is_running)
        await client.call("carts", "filled", topic="filled", key="ann")
        for key in range(21):
            await client.call("carts", "abandoned", topic="filled", key=str(key))
        (tmp_path / "shop.py").write_text(KEPT)
        cluster.nodes["a"].send_signal(signal.SIGHUP)
        await cluster.until_logged("a", "a deploy has removed the function of 1050 timers")
        assert "1050 timers cannot run" in (await cluster.cli("hook", "list")).stderr
        assert "stuck timer 7 of carts" in (await cluster.cli("hook", "story", "3")).stdout
        piped = await cluster.cli("hook", "timers", "carts", "--key", "3")
        assert {line.split("\t")[6] for line in piped.stdout.splitlines()} == {
            "state",
            "no_function",
        }
        assert "50 timers cannot run" in piped.stderr
        listed = await as_json("timers", "--stuck", "--limit", "1")
        assert (listed["timers"][0]["state"], listed["more"]) == ("no_function", True)

        assert (await cluster.cli("hook", "cancel-timers", "carts")).returncode == 2
        assert (await as_json("cancel-timers", "--key", "3", "--topic", "filled"))["cancelled"] == 0
        assert (await as_json("cancel-timers", "--stuck"))["cancelled"] == 1_050
        assert "stuck_timers" not in await client.hooks.info("carts")
        await client.hooks.disable("carts")
        assert "suspended timer 7 of carts" in (await cluster.cli("hook", "story", "ann")).stdout
        await client.hooks.enable("carts")

        (tmp_path / "shop.py").write_text("import tremula\n@tremula.hook('t')\ndef t(context): ...")
        cluster.nodes["a"].send_signal(signal.SIGHUP)
        await cluster.until_logged("a", "a deploy has removed the function of 50 timers")
        assert (await as_json("cancel-timers", "--all"))["cancelled"] == 50
