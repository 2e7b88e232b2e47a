"""Time the longest wait of a call while nodes and workers are deployed, killed or stopped.

    ./dev bench continuity [--overlap] [--only kill] [--server PATH --python PATH]

Three nodes and two workers get 20 calls a second of 100 ms, each for a new key. SIGSTOP stands for
a machine that is unplugged: its connections stay open and silent. With `--server`, three Restate
servers and two services behind a TCP proxy get the same calls. See README.md.
"""

import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import httpx
import trio
import typer

from benchmarks.peers.restate_cluster import restate_cluster
from tests.harness.cleanup import scratch_folder
from tests.harness.processes import NAMES, RealCluster
from tests.harness.worker_processes import WorkerProcess
from tremula import TremulaError
from tremula.runtime.processes.process_tree import send_signal

HOOK = """
import time
from tremula import hook
@hook("counted", timeout="30s", overlap=OVERLAP)
def count(context, seconds: float) -> int:
    total = 1 + (context.store.get(context.key, int) or 0)
    time.sleep(seconds)
    context.store.put(context.key, total)
    return total
"""
CALLS_PER_S = 20
WORK_S = 0.1
WATCH_S = 12
TARGETS_S = {
    "restart-leader": 1, "deploy": 1, "deploy-beside-slow": 1,
    "kill-follower": 1.5, "kill-leader": 1.5, "stop-follower": 4, "stop-leader": 4,
    "kill-worker": 0.75, "stop-worker": 4,
}  # fmt: skip
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}


class System(NamedTuple):
    call: Callable[[str], Awaitable[object]]  # gets a key
    disturb: Callable[[], Awaitable[None]]


@asynccontextmanager
async def tremula(scenario: str, overlap: bool, folder: Path) -> AsyncIterator[System]:
    """The caller and one worker use the node that is disturbed."""
    verb, _, victim = scenario.partition("-")
    await trio.Path(folder / "counting.py").write_text(HOOK.replace("OVERLAP", str(overlap)))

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
                yield System(lambda key: client.call("count", WORK_S, key=key), disturb)


@asynccontextmanager
async def restate(scenario: str, server: str, python: str, folder: Path) -> AsyncIterator[System]:
    """The caller uses a server that stays up. Each server leads some partitions."""
    verb, _, victim = scenario.partition("-")

    async def call(key: str) -> None:
        (await http.post(f"/totals/{key}/count", json=WORK_S)).raise_for_status()

    async def disturb() -> None:
        pids = cluster.services if victim == "worker" else cluster.servers
        send_signal(pids[victim == "follower"], SIGNALS[verb])

    async with restate_cluster(server, python, folder) as cluster:
        limits = httpx.Limits(max_connections=None)
        async with httpx.AsyncClient(base_url=cluster.ingress, timeout=10, limits=limits) as http:
            yield System(call, disturb)


async def measure(
    start: Callable[[Path], AbstractAsyncContextManager[System]], target_s: float
) -> str:
    waits_s: list[float] = []
    errors: list[Exception] = []

    async def call() -> None:
        began = trio.current_time()
        try:
            await system.call(uuid4().hex)
        except (TremulaError, httpx.HTTPError) as error:
            errors.append(error)
        waits_s.append(trio.current_time() - began)

    with scratch_folder("continuity-") as folder:
        async with start(folder) as system, trio.open_nursery() as nursery:
            for number in range((3 + WATCH_S) * CALLS_PER_S):
                if number == 3 * CALLS_PER_S:
                    waits_s.clear()
                    nursery.start_soon(system.disturb)
                nursery.start_soon(call)
                await trio.sleep(1 / CALLS_PER_S)
    late = sum(wait_s > target_s for wait_s in waits_s)
    return f"{max(waits_s):5.2f} s, {late:3} late, {len(errors):3} failed"


def main(overlap: bool = False, only: str = "", server: str = "", python: str = "python") -> None:
    for scenario, target_s in TARGETS_S.items():
        if only not in scenario:
            continue
        row = trio.run(measure, partial(tremula, scenario, overlap), target_s)
        if server and scenario.startswith(tuple(SIGNALS)):
            theirs = trio.run(measure, partial(restate, scenario, server, python), target_s)
            row += f"; Restate {theirs}"
        print(f"{scenario:18} (target {target_s:4} s) {row}", flush=True)


if __name__ == "__main__":
    typer.run(main)
