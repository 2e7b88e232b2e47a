"""Count workloads on three simulated nodes, and print the result as JSON.

This runs with the packages of the measured commit, and so keeps to the public API. The exception
is in `count`, which gives all commits the same virtual delays.
"""

import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import trio

from benchmarks.work import handlers
from benchmarks.work.counter import Work, WorkCounter
from simulation.options import Options
from simulation.testing import Cluster, SimulatedCluster
from tremula import HookContext, TrioClient, publish, submit

BATCH: Final = 100
VALUE: Final = bytes(100)
DELAY_S: Final = (0.001, 0.0)  # of each message and each fsync, with no random part


class Workload(NamedTuple):
    """Rounds of BATCH operations. `send` gets the keys of one round."""

    send: Callable[[TrioClient, list[str]], Awaitable[None]]
    handler: Callable[..., object] | None
    rounds: int
    is_supported: bool = True
    settles: bool = False  # after each round, so that one unlucky order does not affect the rest


async def put_keys(client: TrioClient, keys: list[str]) -> None:
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(client.put, key, VALUE)


async def publish_events(topic: str, client: TrioClient, keys: list[str]) -> None:
    await client.publish_batch([publish(topic, VALUE, key=key) for key in keys])


async def call_hook(client: TrioClient, keys: list[str]) -> None:
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(partial(client.call, "add", key=key))


async def submit_jobs(client: TrioClient, keys: list[str]) -> None:
    await client.submit_many([submit("jobs", "empty_job", VALUE) for _ in keys])


HAS_STORE: Final = hasattr(HookContext, "store")
WORKLOADS: Final = {
    "put": Workload(put_keys, None, 10),
    "hook": Workload(partial(publish_events, "empty"), handlers.empty, 10),
    "total": Workload(partial(publish_events, "total"), handlers.total, 5, HAS_STORE),
    "checkout": Workload(partial(publish_events, "checkout"), handlers.checkout, 5, HAS_STORE),
    "contended": Workload(
        partial(publish_events, "shared"), handlers.shared, 5, HAS_STORE, settles=True
    ),
    "call": Workload(call_hook, handlers.add, 2, hasattr(TrioClient, "call")),
    "job": Workload(submit_jobs, handlers.empty_job, 2),
}


@asynccontextmanager
async def client_at_leader(cluster: Cluster) -> AsyncIterator[TrioClient]:
    while True:
        async with cluster.client() as client:
            if (await client.status())["node"] == cluster.leader:
                yield client
                return


async def scenario(workload: Workload, cluster: Cluster) -> Work:
    async def run_rounds(count: int) -> None:
        for start in range(0, count * BATCH, BATCH):
            await workload.send(client, [f"k{start + number}" for number in range(BATCH)])
            if workload.settles:
                await cluster.settle()
        await cluster.settle()

    counter = WorkCounter()
    async with client_at_leader(cluster) as client:
        await run_rounds(workload.rounds)  # fills the caches, and lets series grow
        with counter.counting():
            await run_rounds(workload.rounds)
        work = counter.take(workload.rounds * BATCH)
    if workload.handler is not None:
        failures = cluster.dead_letters(workload.handler.__name__)
        assert not failures, failures
    return work


def count(workload: Workload, seed: int) -> Work:
    draw = Options.draw_node

    def draw_fixed(*arguments: Any) -> Options:
        return replace(draw(*arguments), latency_s=DELAY_S, fsync_s=DELAY_S)

    hooks = [] if workload.handler is None else [workload.handler]
    with (
        patch.object(Options, "draw_node", draw_fixed),
        patch("simulation.node.apply_cost.count"),  # or any change of SQL would reorder the run
    ):
        return SimulatedCluster(seed).run(partial(scenario, workload), hooks=hooks)


def main(seed: str, *names: str) -> None:
    supported = [name for name, workload in WORKLOADS.items() if workload.is_supported]
    results = {name: count(WORKLOADS[name], int(seed)) for name in names if name in supported}
    print(json.dumps({"supported": supported, "results": results}))


if __name__ == "__main__":
    main(*sys.argv[1:])
