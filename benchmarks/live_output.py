"""Time a token from `output.write` in a step to its reader, with many concurrent agents.

    ./dev bench live-output --agents 200 --rate 50

Three nodes, one supervised worker, a gateway and the readers all run on this machine. Each agent is
a run whose step writes the current time as a token, at a fixed rate. Each has one reader: a Python
client, or a page, which is an HTTP connection with the run's ticket. Tokens of the warm-up, in
which the runs and readers start, do not count.
"""

import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.targets import at_most
from tests.harness.gateways import running_gateway
from tests.harness.processes import RealCluster
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import TrioJobHandle, start_workflow
from tremula.events.topics import OUTPUT_TOPIC

AGENT = """
import asyncio, random, time
from tremula import current_step, workflow
async def talk(rate, until):
    output, due = current_step().output, time.monotonic() + random.random()
    tokens = 0
    while due < until:
        await asyncio.sleep(due - time.monotonic())
        output.write(f"{time.monotonic():.4f} ")
        due, tokens = due + 1 / rate, tokens + 1
    return tokens
@workflow("agents", loop="asyncio")
async def agent(run, plan):
    return await run.step("talk", talk, *plan)
"""
WARM_UP_S = 6.0
TARGET_MS = 250
OnText = Callable[[str], None]


async def read_with_client(handle: TrioJobHandle[Any], on_text: OnText) -> None:
    async for update in handle.follow():
        if update.kind == "text":
            on_text(update.value)


async def read_like_a_page(port: int, handle: TrioJobHandle[Any], on_text: OnText) -> None:
    ticket = await handle.create_ticket()
    query = f"pattern={OUTPUT_TOPIC}&key={handle.id}&after={ticket['after']}"
    request = f"GET /api/v1/events/stream?{query}&ticket={ticket['ticket']} HTTP/1.0\r\n"
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(f"{request}Host: 127.0.0.1\r\n\r\n".encode())
        rest = b""
        async for chunk in stream:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                if not line.startswith(b"data: "):
                    continue
                event = json.loads(line.removeprefix(b"data: "))["data"]
                if event["type"] == "write":
                    on_text("".join(json.loads(event["data"])))
                elif event["type"] == "completed":
                    return
    raise RuntimeError(f"the stream of run {handle.id} has ended early: {rest!r}")


async def measure(
    cluster: RealCluster, reader: str, read: Any, agents: int, rate: int, seconds: float
) -> None:
    """Run the agents once, and record the delays of their tokens."""
    begins = time.monotonic() + WARM_UP_S
    delays_ms: list[float] = []
    received = 0

    def on_text(text: str) -> None:
        nonlocal received
        now, written = time.monotonic(), [float(each) for each in text.split()]
        received += len(written)
        delays_ms.extend(1000 * (now - each) for each in written if each >= begins)

    async with cluster.client() as client:
        start = start_workflow("agents/agent", [rate, begins + seconds])
        handles = await client.submit_many([start] * agents)
        async with trio.open_nursery() as nursery:
            for handle in handles:
                nursery.start_soon(read, handle, on_text)
        assert received == sum([await handle.wait() for handle in handles]), "tokens are missing"
    delays_ms.sort()
    p50, p99 = (delays_ms[int(len(delays_ms) * share)] for share in (0.5, 0.99))
    record(f"from `write` to {reader}, median", "ms", p50)
    record(f"from `write` to {reader}, p99", "ms", p99, target=at_most(TARGET_MS))


async def run(folder: Path, agents: int, rate: int, seconds: float, rounds: int) -> None:
    await trio.Path(folder / "bench_code.py").write_text(AGENT)
    async with RealCluster(folder) as cluster:
        labels = dict.fromkeys([await cluster.leader(), *cluster.nodes])
        endpoints = cluster.cli_environment(labels)["TREMULA_ENDPOINTS"]
        command = *SUPERVISED, "bench_code", "--concurrency=1"
        with (
            WorkerProcess(endpoints, folder, *command, TREMULA_ASYNC_CONCURRENCY=str(agents)),
            running_gateway(endpoints) as port,
        ):
            readers = {
                "a Python client": read_with_client,
                "a page": partial(read_like_a_page, port),
            }
            for _ in range(rounds):
                for name, read in readers.items():
                    await measure(cluster, name, read, agents, rate, seconds)


def main(agents: int = 200, rate: int = 50, seconds: float = 10, rounds: int = 3) -> None:
    with benchmark("live-output") as folder:
        trio.run(run, folder, agents, rate, seconds, rounds)


if __name__ == "__main__":
    typer.run(main)
