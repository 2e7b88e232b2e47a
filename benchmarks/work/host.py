"""Count the work in the handler host of a real node, which the simulator does not have."""

import json
from typing import Final

from benchmarks.hooks import wait_handled
from benchmarks.work.counter import Work
from benchmarks.workers import ON_NODES, open_cluster
from tests.harness.cleanup import scratch_folder
from tremula import TrioClient, publish

WORKLOADS: Final = {  # their handlers
    "host-hook": "empty", "host-total": "total", "host-checkout": "checkout", "host-call": "add",
}  # fmt: skip
BATCH: Final = 50  # on one key, so that they run as one series
ROUNDS: Final = 8
CODE: Final = f"""
import json, time
from benchmarks.work.counter import WorkCounter
from benchmarks.work.handlers import add, checkout, empty, total
from tremula import hook, on_startup, put
counter = WorkCounter()
@on_startup
def start():
    time.monotonic = time.monotonic().__float__  # stop the clock, which would cut the series
    counter.trace_threads()
@hook("report")
def report(context):
    counter.trace_threads()  # the main thread has not run `start`
    return put("work", json.dumps(counter.take({ROUNDS * BATCH})))
"""


async def handle(client: TrioClient, handler: str, events: int) -> None:
    if handler == "add":
        for _ in range(events):  # concurrent calls would form series of varying lengths
            await client.call(handler, key="k")
        return
    first, _ = await client.publish_batch([publish(handler, bytes(100), key="k")] * events)
    await wait_handled(client, handler, first + events - 1)


async def run_rounds(client: TrioClient, handler: str) -> Work:
    for _ in range(ROUNDS):
        await handle(client, handler, BATCH)
    await handle(client, "report", 1)
    entry = await client.get("work")
    assert entry is not None
    work: Work = json.loads(entry.value)
    return work


async def count(name: str, environment: dict[str, str]) -> Work:
    with scratch_folder("work-") as folder:
        node = open_cluster(folder, CODE, settings=ON_NODES, environment=environment, names=("a",))
        async with node as client:
            await run_rounds(client, WORKLOADS[name])  # fills the caches, and lets series grow
            return await run_rounds(client, WORKLOADS[name])
