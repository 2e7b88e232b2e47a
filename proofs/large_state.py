"""Time the operator's tasks on a large state, and measure the write latency during each.

    ./dev proof large-state --size 5GB

One node is filled, and two more join it with `cluster member add --promote`, which is the quickest
way to three large nodes. The run needs about five times the size as free disk space. It fails if a
task fails, if an acknowledged write is lost, or if the nodes differ in the end.
"""

import argparse
import os
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Final

import trio

from cluster.bench.latency import Latencies
from tests.harness.cleanup import scratch_folder
from tests.harness.ports import HOST
from tests.harness.processes import RealCluster
from tremula.client import TrioClient
from tremula.effects import put
from tremula.errors import Overloaded, TremulaError

FILLERS: Final = 4
BATCH_BYTES: Final = 512 << 10
WRITERS: Final = 4
WRITE_EVERY_S: Final = 0.01  # per writer
BASELINE_S: Final = 5.0
TASK_TIMEOUT_S: Final = 3_600.0
UNITS: Final = {"MB": 10**6, "GB": 10**9}
ROW: Final = "{:<25}{:>8}{:>8}{:>8}{:>8}{:>8}{:>7}{:>8}"


class Proof:
    """A cluster, and the writes that it has acknowledged while tasks were measured."""

    def __init__(self, cluster: RealCluster) -> None:
        self.cluster = cluster
        self.written: dict[str, int] = {}  # the last acknowledged number of each key
        self._numbers = count(1)

    def state_bytes(self, label: str) -> int:
        return (self.cluster.nodes[label].data_dir / "state.db").stat().st_size

    async def fill(self, size: int, value_bytes: int) -> int:
        """Write half-compressible values until `state.db` has the size. Return their number."""
        keys = count()

        async def write(client: TrioClient) -> None:
            while self.state_bytes("a") < size:
                puts = [
                    put(f"fill/{next(keys):010}", os.urandom(value_bytes // 2).hex().encode())
                    for _ in range(min(max(BATCH_BYTES // value_bytes, 1), 1_000))
                ]
                try:
                    await client.batch(puts)
                except Overloaded:
                    await trio.sleep(WRITE_EVERY_S)

        async with self.cluster.client("a") as client, trio.open_nursery() as nursery:
            for _ in range(FILLERS):
                nursery.start_soon(write, client)
        return next(keys)

    @asynccontextmanager
    async def measure(self, task: str) -> AsyncIterator[None]:
        """Keep writing during the block, and print its row."""
        latencies, errors = Latencies(), list[TremulaError]()
        is_done = trio.Event()

        async def write(client: TrioClient, key: str) -> None:
            while not is_done.is_set():
                number, began = next(self._numbers), trio.current_time()
                try:
                    await client.put(key, b"%d" % number)
                    self.written[key] = number
                except TremulaError as error:
                    errors.append(error)
                latencies.add(trio.current_time() - began)
                await trio.sleep_until(began + WRITE_EVERY_S)

        async with self.cluster.client() as client:
            term = await self._term()
            async with trio.open_nursery() as nursery:
                for number in range(WRITERS):
                    nursery.start_soon(write, client, f"load/{number}")
                began = trio.current_time()
                yield
                seconds = trio.current_time() - began
                is_done.set()
        summary = latencies.summary_ms()
        figures = [f"{each:.1f}" for each in (seconds, *map(summary.get, ("p50", "p99", "max")))]
        changes = await self._term() - term
        print(ROW.format(task, *figures, len(latencies), len(errors), changes), flush=True)

    async def _term(self) -> int:
        """Return the leader's term. Pre-votes make it advance only when an election can be won."""
        async with self.cluster.client(await self.cluster.leader()) as client:
            return int((await client.status())["term"])

    async def run_command(self, *arguments: str) -> None:
        command = [sys.executable, "-m", "cluster.cli", *arguments]
        await trio.run_process(command, env=self.cluster.cli_environment(), capture_stdout=True)

    async def follower(self) -> str:
        leader = await self.cluster.leader()
        return max(label for label in self.cluster.nodes if label != leader)

    async def start(self, label: str, *command: str) -> None:
        """Start a node, run a command if one is given, and wait until the node is ready."""
        await self.cluster.nodes[label].start()
        if command:
            await self.run_command(*command)
        await self.cluster.ready(label, timeout_s=TASK_TIMEOUT_S)

    async def run_tasks(self) -> None:
        cluster = self.cluster
        for label in "bc":
            address = f"{HOST}:{cluster.add(label, joins=True).ports.peer}"
            async with self.measure(f"add {label}"):
                await self.start(label, "member", "add", label, address, "--promote")
        async with self.measure("no task"):
            await trio.sleep(BASELINE_S)
        label = await self.follower()
        await cluster.kill(label)
        await trio.to_thread.run_sync(shutil.rmtree, cluster.nodes[label].data_dir)
        async with self.measure("replace a follower"):
            await self.start(label, "member", "replace", label)
        async with self.measure("back up"):
            await self.run_command("backup", "create", str(cluster.folder / "backup"))
        for role, choose in (("a follower", self.follower), ("the leader", cluster.leader)):
            for verb, stop in (("restart", cluster.stop), ("kill -9", cluster.kill)):
                label = await choose()
                async with self.measure(f"{verb} {role}"):
                    await stop(label)
                    await self.start(label)

    async def verify(self) -> None:
        await self.cluster.until_converged(timeout_s=TASK_TIMEOUT_S)
        async with self.cluster.client() as client:
            for key, number in self.written.items():
                entry = await client.get(key)
                assert entry is not None, f"{key} is lost"
                assert int(entry.value) >= number, f"a write to {key} is lost"

    def describe_nodes(self) -> Iterator[str]:
        for label, node in self.cluster.nodes.items():
            megabytes = self.state_bytes(label) / 1e6
            yield f"{label}: state.db {megabytes:,.0f} MB, {peak_memory(node.pid)}"


def peak_memory(pid: int) -> str:
    fields = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
    )
    return f"peak memory {int(fields['VmHWM'].split()[0]) // 1024} MiB"


async def prove(folder: Path, size: int, value_bytes: int) -> None:
    async with RealCluster(folder, "a", tls=True) as cluster:
        proof, began = Proof(cluster), trio.current_time()
        keys = await proof.fill(size, value_bytes)
        print(f"{keys:,} keys of {value_bytes} bytes in {trio.current_time() - began:.0f} s")
        print(*proof.describe_nodes())
        titles = ("seconds", "p50 ms", "p99 ms", "max ms", "writes", "errors", "leader")
        print(ROW.format("task", *titles), ROW.format(*[""] * 7, "changes"), sep="\n", flush=True)
        await proof.run_tasks()
        await proof.verify()
        print(f"backup: {(folder / 'backup').stat().st_size / 1e6:,.0f} MB")
        print("since the last start:", *proof.describe_nodes(), sep="\n")


def parse_size(text: str) -> int:
    if text[-2:] not in UNITS:
        raise ValueError(text)
    return int(float(text[:-2]) * UNITS[text[-2:]])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=parse_size, default="5GB", help="of state.db, in MB or GB")
    parser.add_argument("--value-bytes", type=int, default=4096)
    parser.add_argument("--folder", type=Path, help="where to create the temporary directory")
    arguments = parser.parse_args()
    with scratch_folder("tremula-proof-", arguments.folder) as folder:
        trio.run(prove, folder, arguments.size, arguments.value_bytes)


if __name__ == "__main__":
    main()
