"""Begin runs with the client of an earlier release, whose nodes ours refuses.

The arguments are a scenario, an endpoint and a folder. It prints the job ids of the runs by name.
"""

import json
import sys
from pathlib import Path
from typing import Any

import trio

import tremula
from tests.harness.waiting import until

UPGRADED = (
    "waiting", "mid_map", "dead", "compensated", "in_cleanup", "restarted", "without_id",
    "after_group", "after_gather", "after_timeout", "aliased",
)  # fmt: skip
DEAD = ("dead", "compensated")


def calls_of(file: Path) -> str:
    return " ".join(file.read_text().split()) if file.exists() else ""


async def rests(run: Any) -> None:
    async def is_resting() -> bool:
        timeline = await run.timeline()
        return bool(timeline["is_waiting"] or timeline["state"] == "dead")

    await until(is_resting)


async def upgraded(client: Any, folder: Path) -> dict[str, Any]:
    """Bring a run of each workflow in upgraded_flows.py to where it waits or is dead."""
    runs = {}
    for name in UPGRADED:
        run_id = None if name == "without_id" else "42"
        runs[name] = await client.start_workflow(f"upgrade/{name}", str(folder / name), id=run_id)
    for run in runs.values():
        await rests(run)
    await runs["in_cleanup"].cancel()
    await until((folder / "in_cleanup").exists)

    async def is_idle() -> bool:
        jobs = await client.queue("upgrade").find()
        timelines = [await client.job("upgrade", each).timeline() for each in jobs]
        return all(each["state"] != "running" for each in timelines)

    await until(lambda: len(calls_of(folder / "mid_map").split()) >= 3)
    await until(is_idle)
    return runs


async def timed(client: Any, folder: Path) -> dict[str, Any]:
    """Leave a run with a fired and a pending timer."""
    run = await client.start_workflow("upgrade/timed", str(folder / "timed"))
    await until((folder / "timed").exists)
    await rests(run)
    return {"timed": run}


async def keyed(client: Any, folder: Path) -> dict[str, Any]:
    """Leave a run that has an id and a key."""

    @tremula.workflow("upgrade", name="keyed")
    async def wait(run: tremula.Run) -> None:
        await run.wait_for_signal("go")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.work, "upgrade", wait)
        run = await client.start_workflow(wait, id="old", key="ann")
        await rests(run)
        nursery.cancel_scope.cancel()
    return {"keyed": run}


async def refunding(client: Any, folder: Path) -> dict[str, Any]:
    """Leave runs of refunding_flows.py before and after their cleanups."""
    await client.queue("refunds").define(lease="1s", backoff=["10ms"])
    runs = {}
    for name in ("refunded", "begun", "fallback", "killed"):
        runs[name] = await client.start_workflow("refunds/order", str(folder / name))
        await rests(runs[name])
    for name, step in ("refunded", "refund"), ("fallback", "book"):
        await runs[name].signal("go")
        await until(lambda name=name, step=step: step in calls_of(folder / name))
        await rests(runs[name])
    return runs


async def main(scenario: str, endpoint: str, folder: str) -> None:
    begin = {each.__name__: each for each in (upgraded, timed, keyed, refunding)}[scenario]
    async with tremula.open_trio_client(endpoint) as client:
        runs = await begin(client, Path(folder))
    print(json.dumps({name: run.id for name, run in runs.items()}))


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
