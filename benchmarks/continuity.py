"""Time the longest wait of a call while nodes and workers are deployed, killed or stopped.

    ./dev bench continuity [--only kill-leader ...] [--server PATH --python PATH]

Three nodes and two workers get 20 calls a second of 100 ms, each for a new key. SIGSTOP stands for
a machine that is unplugged: its connections stay open and silent. With `--server`, three Restate
servers and two services behind a TCP proxy get the same calls. See README.md.
"""

import math
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple
from uuid import uuid4

import httpx
import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.restate_cluster import restate_cluster, signal_program
from benchmarks.peers.targets import at_most
from tests.harness.processes import NAMES, RealCluster
from tests.harness.worker_processes import WorkerProcess
from tremula import TremulaError
from tremula.runtime.processes.process_tree import send_signal

HOOK = """
import time
from tremula import hook
@hook("counted", OPTIONS)
def count(context, seconds: float) -> int:
    total = 1 + (context.store.get(context.key, int) or 0)
    time.sleep(seconds)
    context.store.put(context.key, total)
    return total
"""
CALLS_PER_S = 20
WORK_S = 0.1
WARM_UP_S, WATCH_S = 2, 6
CALL_TIMEOUT_S = 90
BURST = 16  # calls just before a worker is lost, so that it is running some
SCENARIOS = {  # with their labels, and their targets in seconds
    "kill-leader": ("the leader is killed", 1.5),
    "kill-follower": ("a follower is killed", 1.5),
    "stop-leader": ("the leader is stopped with SIGSTOP", 4),
    "stop-follower": ("a follower is stopped with SIGSTOP", 4),
    "restart-leader": ("the leader is restarted", 1),
    "kill-worker": ("a worker is killed", None),
    "kill-worker-overlap": ("a worker is killed, with `overlap`", 0.75),
    "stop-worker-overlap": ("a worker is stopped with SIGSTOP, with `overlap`", 4),
    "deploy": ("a worker is replaced", 1),
    "deploy-beside-slow": ("a worker is replaced, while four other keys run for 15 s", 1),
}
COMPARED = ("kill-leader", "kill-worker-overlap")  # Restate never delays the retry of a lost call
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}


class System(NamedTuple):
    call: Callable[[str], Awaitable[object]]  # gets a key
    disturb: Callable[[], Awaitable[None]]


@asynccontextmanager
async def tremula(scenario: str, folder: Path) -> AsyncIterator[System]:
    """The caller and one worker use the node that is disturbed."""
    verb, _, victim = scenario.removesuffix("-overlap").partition("-")
    options = f"overlap={scenario.endswith('overlap')}"
    if victim == "beside-slow":
        options += ', timeout="30s"'
    await trio.Path(folder / "counting.py").write_text(HOOK.replace("OPTIONS", options))

    async def call(key: str) -> None:
        await client.call("count", WORK_S, key=key, timeout=f"{1000 * CALL_TIMEOUT_S}ms")

    async def start_worker(nodes: list[str]) -> WorkerProcess:
        endpoints = ",".join(str(cluster.endpoint(name)) for name in nodes)
        worker = WorkerProcess(endpoints, folder, "-m", "tremula.worker", "counting")
        stack.enter_context(worker)
        await trio.to_thread.run_sync(worker.wait_for, "running hooks")
        return worker

    async def disturb() -> None:
        if verb == "deploy":
            for number in range(4 if victim else 0):
                await client.publish("counted", 15, key=f"slow{number}")
            await start_worker(nodes)
            first.process.terminate()
        elif victim == "worker":
            for pid in first.pids():
                send_signal(pid, SIGNALS[verb])
        elif verb == "restart":
            await cluster.stop(nodes[0])
            await cluster.start(nodes[0])
        elif verb == "kill":
            await cluster.kill(nodes[0])
        else:
            cluster.pause(nodes[0])
            stack.callback(cluster.resume, nodes[0])

    async with RealCluster(folder) as cluster:
        leader = await cluster.leader()
        nodes = sorted(NAMES, key=lambda name: (name == leader) != (victim == "leader"))
        with ExitStack() as stack:
            first = await start_worker(nodes)
            await start_worker(nodes[::-1])
            async with cluster.client(*nodes, timeout_ms=10_000) as client:
                yield System(call, disturb)


@asynccontextmanager
async def restate(server: str, python: str, scenario: str, folder: Path) -> AsyncIterator[System]:
    """The caller uses a server that stays up. Each server leads some partitions."""
    verb, _, victim = scenario.removesuffix("-overlap").partition("-")

    async def call(key: str) -> None:
        (await http.post(f"/totals/{key}/count", json=WORK_S)).raise_for_status()

    async def disturb() -> None:
        pids = cluster.services if victim == "worker" else cluster.servers
        signal_program(pids[victim == "follower"], SIGNALS[verb])

    async with restate_cluster(server, python, folder) as cluster:
        limits = httpx.Limits(max_connections=None)
        async with httpx.AsyncClient(
            base_url=cluster.ingress, timeout=CALL_TIMEOUT_S, limits=limits
        ) as http:
            yield System(call, disturb)


async def longest_wait_s(
    start: Callable[[str, Path], AbstractAsyncContextManager[System]], scenario: str, root: Path
) -> float:
    """Return the longest wait of a call. One that fails counts as infinitely slow."""
    waits_s: list[float] = []

    async def call() -> None:
        began = trio.current_time()
        try:
            await system.call(uuid4().hex)
            waits_s.append(trio.current_time() - began)
        except (TremulaError, httpx.HTTPError) as error:
            print(f"a call has failed: {error!r}")
            waits_s.append(math.inf)

    async def send_calls(seconds: int) -> None:
        for _ in range(seconds * CALLS_PER_S):
            nursery.start_soon(call)
            await trio.sleep(1 / CALLS_PER_S)

    async with start(scenario, Path(mkdtemp(dir=root))) as system:
        async with trio.open_nursery() as nursery:
            await send_calls(WARM_UP_S)
        waits_s.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(BURST if "worker" in scenario else 2):
                nursery.start_soon(call)
            await trio.sleep(WORK_S / 2)
            nursery.start_soon(system.disturb)
            await send_calls(WATCH_S)
    return max(waits_s)


def main(
    only: list[str] | None = None, server: str = "", python: str = "python", rounds: int = 1
) -> None:
    if unknown := set(only or ()) - SCENARIOS.keys():
        raise typer.BadParameter(f"expected one of {', '.join(SCENARIOS)}, got {unknown.pop()}")
    with benchmark("continuity") as folder:
        for scenario in [*(only or SCENARIOS)] * rounds:
            label, target_s = SCENARIOS[scenario]
            ours, theirs = trio.run(longest_wait_s, tremula, scenario, folder), None
            if server and scenario in COMPARED:
                start = partial(restate, server, python)
                theirs = trio.run(longest_wait_s, start, scenario, folder)
            target = at_most(target_s) if target_s else None
            record(f"a call: {label}", "s", ours, theirs, "Restate", target=target)


if __name__ == "__main__":
    typer.run(main)
