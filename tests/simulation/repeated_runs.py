"""A program that prints the fingerprints of some runs, for test_replay.py.

Its arguments are the speed of the real clock, and the runs: `scenario`, or node seeds. A seed may
name its workloads, as in `3:jobs,locks`.
"""

import json
import re
import sys
import time
from dataclasses import replace

from simulation.node.world import World
from tremula import HookContext, Run, current_step, hook, workflow
from tremula.testing import Cluster, SimulatedCluster


@hook("sold", max_attempts=1)
def count(context: HookContext, amount: int) -> None:
    context.store.put("total", (context.store.get("total", int) or 0) + 10 // amount)


def copy_total() -> None:
    store = current_step().store
    store.put("copy", store.get("total", int))


@workflow("reports")
def report(run: Run) -> None:
    run.step("copy", copy_total)


async def scenario(cluster: Cluster) -> None:
    """Commit sync transactions, which are timed, and a dead letter, which has a traceback."""
    async with cluster.client() as client:
        for amount in (5, 0):
            await client.publish("sold", amount)
        await cluster.settle()
        await (await client.start_workflow(report)).wait()
        assert await client.get("copy", int) == 2


def fingerprint_of(name: str) -> str:
    if name == "scenario":
        simulated = SimulatedCluster(0)
        simulated.run(scenario, hooks=[count, report])
        return re.findall(r"trace (\w{32})", "\n".join(simulated.story()))[0]
    seed, _, workloads = name.partition(":")
    drawn = World(int(seed), workloads=tuple(workloads.split(",")) if workloads else None).options
    world = World(int(seed), options=replace(drawn, safety_s=3.0))
    world.run()
    return world.trace.fingerprint


def main() -> None:
    speed, *names = sys.argv[1:]
    monotonic = time.monotonic
    time.monotonic = lambda: int(speed) * monotonic()
    print(json.dumps({name: fingerprint_of(name) for name in names}))
