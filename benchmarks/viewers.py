"""Measure the memory and CPU time of browsers that follow a key, beside plain Starlette.

Each viewer has a ticket and a stream of server-sent events. One node and one gateway serve them
with default limits, as behind a proxy. See README.md.
"""

import argparse
import json
import selectors
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import trio

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.http_wire import HOST
from benchmarks.peers.peer_cluster import free_ports
from benchmarks.peers.queues.servers import tree_cpu_seconds
from benchmarks.peers.targets import at_most
from cluster.core.net.descriptors import raise_limit
from cluster.gateway.requests.route_call import STREAM_PATH
from cluster.gateway.routes.streams import HEARTBEAT_S
from tests.harness.cleanup import kill_at_exit
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula import Client, ClientOptions, open_client
from tremula.effects import publish

TOPIC = "bench.rooms"
PAYLOAD = "x" * 100
BATCH = 100  # events in one publish, each for another viewer
CONNECTING = 500  # viewers that connect at the same moment
SINGLE_EVENTS = 2_000
SETTLE_S = 3.0  # for the node to index what was written
IDLE_VIEWERS = 2_000  # for which the target of idle CPU is stated

MEMORY = "memory for each viewer"
IDLE = "CPU while idle"
BASELINE = "CPU while idle, with one viewer"
OWN_KEY = "CPU time per delivery, with a key for each viewer and 100 events in a publish"
ONE_KEY = "CPU time per delivery, if all follow one key"
SINGLE = "CPU time per delivery of a single event, without its publish"


class System(NamedTuple):
    """A server under test."""

    port: int
    processes: Sequence[int]
    paths: Callable[[Sequence[str]], list[str]]  # of a stream for each key
    publish: Callable[[Sequence[str]], object]  # an event for each key

    def cpu_s(self) -> float:
        return sum(map(tree_cpu_seconds, self.processes))

    def resident_kib(self) -> int:
        pages = (Path(f"/proc/{pid}/statm").read_text().split()[1] for pid in self.processes)
        return 4 * sum(map(int, pages))


class Viewers:
    """Open streams, which count the messages that they receive."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def connect(self, port: int, paths: Sequence[str]) -> None:
        """Open a stream for each path, and wait for its first position."""
        for first in range(0, len(paths), CONNECTING):
            some = paths[first : first + CONNECTING]
            for path in some:
                connection = socket.create_connection((HOST, port), TIMEOUT_S)
                connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
                self._selector.register(connection, selectors.EVENT_READ, connection)
            self.receive(len(some), b"HTTP/1.1 200")

    def receive(self, count: int, mark: bytes = b"\ndata: ") -> None:
        """Read until `mark` has arrived so many times. Each message fits in one read."""
        while count > 0:
            ready = self._selector.select(TIMEOUT_S)
            assert ready, f"{count} messages are missing"
            for key, _ in ready:
                data = key.data.recv(1 << 16)
                assert data, "a stream has ended"
                assert b'"detail"' not in data, data
                count -= data.count(mark)

    def close(self) -> None:
        for key in [*self._selector.get_map().values()]:
            key.data.close()
        self._selector.close()


def measure(system: System, count: int, deliveries: int) -> dict[str, float]:
    """Run all workloads. A viewer gets one event at a time, so no write carries two."""
    keys, rounds = [f"room-{number}" for number in range(count)], max(1, deliveries // count)
    found: dict[str, float] = {}

    def cost_us(publishes: Sequence[Sequence[str]], viewers: Viewers, each: int) -> float:
        before = system.cpu_s()
        for some in publishes:
            system.publish(some)
            viewers.receive(each * len(some))
        return 1e6 * (system.cpu_s() - before) / sum(max(each, 1) * len(p) for p in publishes)

    def idle_percent(seconds: float) -> float:
        time.sleep(SETTLE_S)
        before = system.cpu_s()
        time.sleep(seconds)
        return 100 * (system.cpu_s() - before) / seconds

    with closing(Viewers()) as viewers:
        viewers.connect(system.port, system.paths(["warm-up"]))
        cost_us([["warm-up"]], viewers, 1)
        found[BASELINE] = idle_percent(HEARTBEAT_S / 2)
        before_kib = system.resident_kib()
        viewers.connect(system.port, system.paths(keys))
        batches = [keys[first : first + BATCH] for first in range(0, count, BATCH)]
        found[OWN_KEY] = cost_us(batches * rounds, viewers, 1)
        found[MEMORY] = (system.resident_kib() - before_kib) / count
        found[SINGLE] = statistics.mean(  # in turns, because the speed of a machine drifts
            cost_us([[key] for key in some], viewers, 1)
            - cost_us([["unwatched"]] * len(some), viewers, 0)
            for some in batches[: SINGLE_EVENTS // BATCH]
        )
        found[IDLE] = idle_percent(HEARTBEAT_S)  # each stream sends one bookmark
    with closing(Viewers()) as viewers:
        viewers.connect(system.port, system.paths(["all"] * count))
        found[ONE_KEY] = cost_us([["all"]] * rounds, viewers, count)
    return found


@contextmanager
def tremula(endpoint: str, node_pid: int) -> Iterator[System]:
    """Run a gateway. Tickets come from tokens that may read only the topic."""
    (port,) = free_ports(1)
    with ExitStack() as stack:

        def client_with(token: str | None) -> Client:
            return stack.enter_context(open_client(endpoint, options=ClientOptions(token=token)))

        admin = client_with(client_with(None).tokens.create("admin", roles=["admin"])["token"])

        def paths(keys: Sequence[str]) -> list[str]:
            backend = client_with(admin.tokens.create(keys[0], [f"topics.read:{TOPIC}"])["token"])

            def path(key: str) -> str:
                ticket = backend.tokens.create_ticket(TOPIC, key=key)["ticket"]
                return f"{STREAM_PATH}?pattern={TOPIC}&key={key}&ticket={ticket}"

            with ThreadPoolExecutor(16) as threads:
                return [*threads.map(path, keys)]

        def publish_all(keys: Sequence[str]) -> None:
            admin.publish_batch([publish(TOPIC, PAYLOAD, key=key) for key in keys])

        start = gateway_process(endpoint, f"{HOST}:{port}", "--trusted-proxy", HOST)
        yield System(port, [node_pid, stack.enter_context(start).pid], paths, publish_all)


@contextmanager
def starlette() -> Iterator[System]:
    """Run the peer, on the same server as the gateway."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "benchmarks.peers.starlette_rooms", str(port)]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    def paths(keys: Sequence[str]) -> list[str]:
        return [f"/stream?key={key}" for key in keys]

    def publish_all(keys: Sequence[str]) -> None:
        events = [{"topic": TOPIC, "key": key, "payload": PAYLOAD} for key in keys]
        connection.request("POST", "/publish", json.dumps(events))
        connection.getresponse().read()

    with (
        subprocess.Popen(command, start_new_session=True) as process,
        closing(HTTPConnection(HOST, port)) as connection,
    ):
        kill_at_exit(process.pid)
        try:
            until_sync(is_listening)
            yield System(port, [process.pid], paths, publish_all)
        finally:
            process.kill()


async def compare(count: int, deliveries: int, folder: Path) -> None:
    def run_ours() -> dict[str, float]:
        with tremula(str(cluster.endpoint("a")), cluster.nodes["a"].pid) as system:
            return measure(system, count, deliveries)

    async with RealCluster(folder, ["a"]) as cluster:
        ours = await trio.to_thread.run_sync(run_ours)
    with starlette() as system:
        theirs = await trio.to_thread.run_sync(measure, system, count, deliveries)
    for name, unit, target in (
        (MEMORY, "KiB", at_most(64)),
        (OWN_KEY, "µs", at_most(100)),
        (ONE_KEY, "µs", at_most(50)),
        (SINGLE, "µs", None),
        (IDLE, "% of a core", at_most(3) if count <= IDLE_VIEWERS else None),
        (BASELINE, "% of a core", None),
    ):
        if name == SINGLE:  # for Starlette, this difference is smaller than the noise
            record(name, unit, ours[name])
        else:
            record(name, unit, ours[name], theirs[name], "Starlette", target=target)


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench viewers", description=__doc__)
    parser.add_argument("--viewers", type=int, default=2_000)
    parser.add_argument("--deliveries", type=int, default=60_000, help="for each workload")
    options = parser.parse_args()
    raise_limit()
    with benchmark("viewers") as folder:
        trio.run(compare, options.viewers, options.deliveries, folder)


if __name__ == "__main__":
    main()
