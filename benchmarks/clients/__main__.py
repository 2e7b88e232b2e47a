"""Compare the Python clients with each other, or with those of other systems."""

import argparse
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import trio

from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.nats_cluster import NatsCluster, find_nats
from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.queues.servers import RedisServer
from tests.harness.cleanup import kill_at_exit
from tests.harness.processes import RealCluster

# A workload is "CLIENT OPERATION CALLERS".
SEQUENTIAL = [f"{kind} {name} 1" for name in ("put", "get") for kind in ("blocking", "asyncio")]
WORKLOADS = {
    "trio": SEQUENTIAL,
    "etcd": ["blocking put 1", "blocking get 1", "blocking put 8"],
    "nats": ["asyncio publish 1", "asyncio publish 64"],
    "celery": ["blocking submit 1", "blocking submit 8", "django enqueue 1"],
}
PEERS = {"trio": "trio", "etcd": "etcd-sdk-python", "nats": "nats-py", "celery": "Celery"}


class Figure(NamedTuple):
    rate: float
    cpu_us: float  # of the client, per call


class Program:
    """program.py in its own process. `kind` replaces the client of each workload."""

    def __init__(self, process: subprocess.Popen[str], address: str, kind: str = "") -> None:
        self._process = process
        self._address = address
        self._kind = kind

    def measure(self, workload: str) -> Figure:
        kind, _, rest = workload.partition(" ")
        print(self._kind or kind, rest, self._address, file=self._process.stdin, flush=True)
        return Figure(*map(float, self._process.stdout.readline().split()))


def start_servers(peer: str, folder: Path, stack: ExitStack) -> str:
    """Start another system, and return the address of its leader."""
    folder.mkdir()
    if peer == "celery":
        return stack.enter_context(RedisServer(folder)).address
    if peer == "etcd":
        servers = stack.enter_context(EtcdCluster(find_etcd(None), folder))
    else:
        servers = stack.enter_context(NatsCluster(find_nats(None), folder))
    print(servers.title)
    return f"{HOST}:{servers.client_ports[servers.leader()]}"


def compare(peer: str, leader: str, folder: Path, options: argparse.Namespace) -> None:
    def spawn(python: str = sys.executable) -> subprocess.Popen[str]:
        command = [python, Path(__file__).with_name("program.py"), str(options.seconds)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = subprocess.Popen(command, start_new_session=True, **pipes)
        kill_at_exit(process.pid)
        return stack.enter_context(process)

    with ExitStack() as stack:
        ours = Program(spawn(), leader)
        if peer == "trio":
            theirs = Program(spawn(), leader, peer)
        else:
            theirs = Program(spawn(options.python), start_servers(peer, folder, stack), peer)
        for workload in WORKLOADS[peer]:
            if options.only in workload:
                record_rounds(workload, PEERS[peer], ours, theirs, options.rounds)


def record_rounds(workload: str, peer: str, ours: Program, theirs: Program, rounds: int) -> None:
    kind, operation, callers = workload.split()
    name = f"{kind} client: `{operation}`, {callers} at a time"
    for number in range(rounds):
        order = (ours, theirs) if number % 2 else (theirs, ours)
        found = {program: program.measure(workload) for program in order}
        record(name, "/s", found[ours].rate, found[theirs].rate, peer)
        print(f"    CPU time per call: {found[ours].cpu_us:.0f} and {found[theirs].cpu_us:.0f} us")


async def measure(options: argparse.Namespace, folder: Path) -> None:
    async with RealCluster(folder / "tremula") as cluster:
        await cluster.ready()
        for peer in options.peers:
            leader = str(cluster.endpoint(await cluster.leader()))
            compare(peer, leader, folder / peer, options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench clients", description=__doc__)
    parser.add_argument("peers", nargs="+", choices=WORKLOADS)
    parser.add_argument("--python", default=sys.executable, help="has the other systems' clients")
    parser.add_argument("--only", default="", help="run the rows that contain this text")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.5, help="per side and round")
    options = parser.parse_args()
    with benchmark("clients") as folder:
        trio.run(measure, options, folder)


if __name__ == "__main__":
    main()
