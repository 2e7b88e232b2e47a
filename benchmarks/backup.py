"""Benchmark backup and restore against etcd's snapshots, in one run. See README.md."""

import argparse
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

import trio

from benchmarks.peers import etcd_messages
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.targets import at_least
from tests.harness.processes import RealCluster
from tremula.client import TrioClient
from tremula.effects import put

BATCH_KEYS = 100
WRITERS = 64


def batches(options: argparse.Namespace) -> Iterator[list[tuple[str, bytes]]]:
    """Yield the same keys for both systems. Their values are random text, so half compressible."""
    rng = random.Random(0)
    for first in range(0, options.keys, BATCH_KEYS):
        numbers = range(first, min(first + BATCH_KEYS, options.keys))
        yield [
            (f"key/{n:09}", rng.randbytes(options.value_bytes // 2).hex().encode()) for n in numbers
        ]


async def fill(client: TrioClient, etcd: EtcdCluster, options: argparse.Namespace) -> None:
    async def write(shared: Iterator[list[tuple[str, bytes]]]) -> None:
        for batch in shared:
            await client.batch([put(key, value) for key, value in batch])

    async with trio.open_nursery() as nursery:
        for shared in [batches(options)] * 8:
            nursery.start_soon(write, shared)
    connection = etcd.connect(etcd.leader())
    for batch in batches(options):
        puts = etcd_messages.transaction_of_puts((key.encode(), value) for key, value in batch)
        connection.request(etcd_messages.TXN, puts)
        await trio.lowlevel.checkpoint()
    connection.close()


async def timed(*command: str | Path) -> tuple[float, bytes]:
    """Run a command with nothing left to write back, and return its duration and output."""
    os.sync()
    began = time.monotonic()
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return time.monotonic() - began, done.stdout


def ours(*arguments: str | Path) -> Awaitable[tuple[float, bytes]]:
    return timed(sys.executable, "-m", "cluster.cli", "backup", *arguments, "--json")


async def time_commands(endpoint: str, etcd: EtcdCluster, etcdctl: str, folder: Path) -> None:
    """Back up and restore each system once."""
    file, config, restored = folder / "backup", folder / "restored.toml", folder / "restored"
    config.write_text(
        f'[node]\nname = "r"\ndata_dir = "{restored}"\n'
        f'[cluster]\npeers = [{{ name = "r", address = "{HOST}:7471" }}]\n'
    )
    results = []
    for system in ("Tremula", "etcd"):
        if system == "Tremula":
            backup_s, output = await ours("create", file, "--endpoints", endpoint)
            restore_s, _ = await ours("restore", file, "--config", config)
            size = json.loads(output)["state_bytes"]
        else:
            at = f"--endpoints={HOST}:{etcd.client_ports[etcd.leader()]}"
            backup_s, _ = await timed(etcdctl, at, "snapshot", "save", file)
            restore_s, _ = await timed(etcdctl, "snapshot", "restore", file, "--data-dir", restored)
            size = file.stat().st_size
        results.append(
            {
                ("size of the state", "MB"): size / 1e6,
                ("size of the file", "MB"): file.stat().st_size / 1e6,
                ("backup", "s"): backup_s,
                ("restore", "s"): restore_s,
            }
        )
        file.unlink()
        shutil.rmtree(restored)
    mine, theirs = results
    state = "size of the state", "MB"
    for (name, unit), value in mine.items():
        # The target is half of etcd's speed for each byte of the state.
        target = at_least(round(0.5 * theirs[state] / mine[state], 2)) if unit == "s" else None
        record(name, unit, value, theirs[name, unit], "etcd", ratio_target=target)


async def write_during(
    client: TrioClient, options: argparse.Namespace, wait: Callable[[], Awaitable[object]]
) -> dict[str, float]:
    """Overwrite random keys as fast as possible until `wait` returns."""
    latencies: list[float] = []
    rng = random.Random()

    async def write() -> None:
        while True:
            key, began = f"key/{rng.randrange(options.keys):09}", time.monotonic()
            await client.put(key, rng.randbytes(options.value_bytes // 2).hex().encode())
            latencies.append(time.monotonic() - began)

    async with trio.open_nursery() as nursery:
        for _ in range(WRITERS):
            nursery.start_soon(write)
        await trio.sleep(1)
        latencies.clear()
        began = time.monotonic()
        await wait()
        seconds = time.monotonic() - began
        nursery.cancel_scope.cancel()
    latencies.sort()
    return {
        "puts per second": len(latencies) / seconds,
        "p99, ms": latencies[len(latencies) * 99 // 100] * 1000,
        "duration, s": seconds,
    }


async def measure(options: argparse.Namespace, folder: Path) -> None:
    binary = find_etcd(options.binary)
    etcdctl = str(Path(binary).with_name("etcdctl"))
    async with RealCluster(folder / "tremula") as cluster:
        leader = await cluster.leader()
        endpoint = str(cluster.endpoint(leader))
        async with cluster.client(leader, timeout_ms=60_000) as client:
            with EtcdCluster(binary, folder) as etcd:
                print(f"writing {options.keys:,} keys to each system", file=sys.stderr)
                await fill(client, etcd, options)
                for _ in range(options.rounds):
                    await time_commands(endpoint, etcd, etcdctl, folder)
            command = sys.executable, "-m", "cluster.cli", "backup", "create", folder / "backup"
            waits = {
                "with": partial(trio.run_process, [*command, "-e", endpoint], capture_stdout=True),
                "without": partial(trio.sleep, options.seconds),
            }
            for number in range(1, options.rounds + 1):
                # The state grows, so neither side may always be first.
                sides = sorted(waits, reverse=number % 2 == 1)
                found = {side: await write_during(client, options, waits[side]) for side in sides}
                record_writes(found["with"], found["without"])


def record_writes(during: dict[str, float], alone: dict[str, float]) -> None:
    name, peer = f"puts of {WRITERS} writers during a backup", "without one"
    rates = during["puts per second"], alone["puts per second"]
    record(name, "/s", *rates, peer, ratio_target=at_least(0.8))
    record(f"{name}, p99", "ms", during["p99, ms"], alone["p99, ms"], peer)
    record("backup beside those writers", "s", during["duration, s"])


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench backup", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd, with etcdctl beside it")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="of writes without a backup")
    options = parser.parse_args()
    with benchmark("backup") as folder:
        trio.run(measure, options, folder)


if __name__ == "__main__":
    main()
