"""Benchmark the HTTP API against the native port and etcd's JSON gateway. See README.md.

Systems that are not being measured are paused. On a busy machine, CPU times are the most reliable.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

import trio
from websockets.sync.client import connect

from benchmarks.compare import WARM_UP_S, our_processes, ours, paused, server_cpu_seconds
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.http_wire import HOST, HttpConnection, drive, request
from benchmarks.peers.peer_cluster import PeerNotInstalled, free_ports
from benchmarks.peers.queues.servers import tree_cpu_seconds
from benchmarks.peers.rows import Measured, describe_fsync_cost
from benchmarks.peers.targets import Target, at_least, at_most
from cluster.gateway.requests.route_call import PREFIX
from tests.harness.cleanup import scratch_folder
from tests.harness.gateways import gateway_process
from tests.harness.processes import RealCluster

KEYS = 1_000
VALUE = b"x" * 100
IDLE_STREAMS = 200
STREAM_TURNS = 3
EVENTS_PER_S = 200
REQUESTS_PER_S = 1_000


@dataclass(frozen=True, slots=True)
class Line:
    """A row of the table, with each round's value and an optional target."""

    name: str
    target: Target | None = None
    values: list[float] = field(default_factory=list)

    def __str__(self) -> str:
        value = statistics.median(self.values)
        verdict = self.target.verdict(value) if self.target else ""
        return f"{self.name:52} {value:10.2f}  {verdict}"


class Gateway:
    """Our gateway process and the nodes behind it."""

    def __init__(self, cluster: RealCluster, pid: int, port: int) -> None:
        self.port = port
        self._cluster = cluster
        self._pid = pid

    def cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the gateway and of the nodes."""
        return tree_cpu_seconds(self._pid), server_cpu_seconds(self._cluster)


def gets() -> Iterator[bytes]:
    return (request("GET", f"{PREFIX}/kv/bench/{number % KEYS}") for number in count())


def puts() -> Iterator[bytes]:
    return (request("PUT", f"{PREFIX}/kv/bench/{number % KEYS}", VALUE) for number in count())


def gets_and_puts() -> Iterator[bytes]:
    return (each for pair in zip(gets(), puts(), strict=True) for each in pair)


def pages() -> Iterator[bytes]:
    """Yield requests for pages of 100 events, which the initial puts created."""
    return (request("GET", f"{PREFIX}/events?after={n % KEYS}&limit=100") for n in count(100))


def to_base64(value: bytes) -> str:
    return b64encode(value).decode()


def etcd_calls(verb: str, value: bytes | None = None) -> Iterator[bytes]:
    """Yield the equivalent requests for etcd's gateway, which takes Base64 in JSON."""
    for number in count():
        fields = {"key": to_base64(b"bench/%d" % (number % KEYS))}
        if value is not None:
            fields["value"] = to_base64(value)
        yield request("POST", f"/v3/kv/{verb}", json.dumps(fields).encode())


def fill(port: int, path: str, puts: list[dict[str, object]], branch: str) -> None:
    """Write all keys before measuring, 100 per transaction."""
    connection = HTTPConnection(HOST, port)
    for first in range(0, KEYS, 100):
        connection.request("POST", path, json.dumps({branch: puts[first : first + 100]}))
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body
    connection.close()


def event_latency(port: int, seconds: float) -> Measured:
    """Measure the time from a publish to its event on a WebSocket, at `EVENTS_PER_S`."""
    latencies: list[float] = []
    wanted = int(seconds * EVENTS_PER_S)

    def receive() -> None:
        while len(latencies) < wanted:
            message = json.loads(page.recv(30))
            if "event" in message:
                sent = float(message["event"]["data"]["payload"])
                latencies.append(time.perf_counter() - sent)

    with connect(f"ws://{HOST}:{port}{PREFIX}/events/stream") as page:
        page.send('{"subscribe": {"id": 1, "pattern": "bench.timed"}}')
        page.recv(30)
        receiver = threading.Thread(target=receive)
        receiver.start()
        connection = HttpConnection(port)
        began = time.perf_counter()
        for number in range(wanted):
            time.sleep(max(0.0, began + number / EVENTS_PER_S - time.perf_counter()))
            now = time.perf_counter()
            body = repr(now).encode()
            connection.send(request("POST", f"{PREFIX}/topics/bench.timed", body), now)
            while connection.receive() is None:
                pass
        receiver.join()
        connection.socket.close()
    return Measured(calls=wanted, failed=0, seconds=seconds, latencies=sorted(latencies))


class Bench:
    """Collects the rows of the table. `measure` adds one round."""

    def __init__(self, cluster: RealCluster, gateway: Gateway, etcd: EtcdCluster) -> None:
        self._cluster, self._gateway, self._etcd = cluster, gateway, etcd
        self.lines: dict[str, Line] = {}

    def measure(self, seconds: float) -> None:
        """Run every workload once, measuring the compared systems back to back."""
        theirs = {"get": etcd_calls("range"), "put": etcd_calls("put", VALUE)}
        for verb, calls, target in (
            ("get", gets, at_least(1.2, regression=0.6)),
            ("put", puts, at_least(1.2, regression=0.75)),
        ):
            with paused(self._etcd.processes()):
                mine = self._measure_ours(f"{verb}, 64 in flight", calls(), seconds)
                native = ours(self._cluster, ("-w", verb, "--depth", "64"), seconds)["/s"]
            with paused(our_processes(self._cluster)):
                other = self._measure_etcd(f"{verb}, 64 in flight", theirs[verb], seconds)
            self._add(f"{verb}: native port (/s)", native)
            self._add(f"{verb}: HTTP to etcd's gateway", mine / other, target)
        with paused(self._etcd.processes()):
            self._measure_ours("page of 100 events, 8 in flight", pages(), seconds, connections=8)
            native = ours(self._cluster, ("-w", "watch"), seconds)["ms"]
            self._add("event to native subscriber, 200/s: median (ms)", native)
            websocket = event_latency(self._gateway.port, seconds)
            self._add("event to WebSocket, 200/s: median (ms)", websocket.median_ms, at_most(5))
            self._add(
                "event to WebSocket, 200/s: 99 % (ms)", websocket.percentile_ms(99), at_most(10)
            )
            api = drive(self._gateway.port, gets_and_puts(), seconds, rate=REQUESTS_PER_S)
            self._add("API at 1,000/s: 99 % (ms)", api.percentile_ms(99), at_most(100))
            self._streams(seconds)

    def _streams(self, seconds: float) -> None:
        """Compare native write throughput with and without idle event streams.

        The two cases alternate, because a machine's speed drifts over periods of seconds.
        """
        found: dict[bool, list[float]] = {True: [], False: []}
        for _ in range(STREAM_TURNS):
            for has_streams in found:
                waiting = [HttpConnection(self._gateway.port) for _ in range(IDLE_STREAMS)]
                for stream in waiting if has_streams else ():
                    stream.socket.sendall(request("GET", f"{PREFIX}/events/stream?pattern=quiet"))
                    assert stream.socket.recv(1 << 16).startswith(b"HTTP/1.1 200")
                arguments = ("-w", "put", "--depth", "64")
                found[has_streams].append(ours(self._cluster, arguments, seconds)["/s"])
                for stream in waiting:
                    stream.socket.close()
        ratio = statistics.median(found[True]) / statistics.median(found[False])
        self._add("native puts beside 200 idle streams, to alone", ratio, at_least(0.9))

    def _measure_ours(
        self, name: str, calls: Iterator[bytes], seconds: float, connections: int = 64
    ) -> float:
        drive(self._gateway.port, calls, WARM_UP_S, connections=connections)
        before = self._gateway.cpu_seconds()
        found = drive(self._gateway.port, calls, seconds, connections=connections)
        costs = [
            1e6 * (after - start) / found.calls
            for start, after in zip(before, self._gateway.cpu_seconds(), strict=True)
        ]
        assert not found.failed, f"{name}: {found.failed} requests failed"
        self._add(f"{name}: HTTP (/s)", found.calls / found.seconds)
        self._add(f"{name}: gateway (us each)", costs[0])
        self._add(f"{name}: three nodes (us each)", costs[1])
        return found.calls / found.seconds

    def _measure_etcd(self, name: str, calls: Iterator[bytes], seconds: float) -> float:
        port = self._etcd.client_ports[self._etcd.leader()]
        drive(port, calls, WARM_UP_S)
        before = sum(self._etcd.cpu_seconds())
        found = drive(port, calls, seconds)
        assert not found.failed, f"{name}: {found.failed} requests of etcd failed"
        cost = 1e6 * (sum(self._etcd.cpu_seconds()) - before) / found.calls
        self._add(f"{name}: etcd's gateway (/s)", found.calls / found.seconds)
        self._add(f"{name}: three of etcd (us each)", cost)
        return found.calls / found.seconds

    def _add(self, name: str, value: float, target: Target | None = None) -> None:
        self.lines.setdefault(name, Line(name, target)).values.append(value)


async def compare(options: argparse.Namespace, folder: Path) -> None:
    """Run all rounds and print the medians."""
    (folder / "peer").mkdir()
    print(describe_fsync_cost(folder), file=sys.stderr)
    etcd = EtcdCluster(find_etcd(options.binary), folder / "peer")
    async with RealCluster(folder / "ours") as cluster:
        endpoints = ",".join(str(cluster.endpoint(label)) for label in cluster.nodes)
        (port,) = free_ports(1)
        with ExitStack() as stack:
            start = gateway_process(endpoints, f"{HOST}:{port}")
            process = await trio.to_thread.run_sync(stack.enter_context, start)
            stack.enter_context(etcd)
            bench = Bench(cluster, Gateway(cluster, process.pid, port), etcd)
            names = [f"bench/{number}" for number in range(KEYS)]
            text = VALUE.decode()
            mine = [{"put": {"key": name, "value": text}} for name in names]
            fill(port, f"{PREFIX}/txn", mine, "then")
            theirs = [
                {"requestPut": {"key": to_base64(name.encode()), "value": to_base64(VALUE)}}
                for name in names
            ]
            fill(etcd.client_ports[etcd.leader()], "/v3/kv/txn", theirs, "success")
            for number in range(1, options.rounds + 1):
                print(f"round {number} of {options.rounds}", file=sys.stderr)
                await trio.to_thread.run_sync(bench.measure, options.seconds)
    print(f"medians of {options.rounds} rounds; {os.cpu_count()} processors, beside {etcd.title}")
    print("\n".join(map(str, bench.lines.values())))


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev bench http", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--seconds", type=float, default=3.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    try:
        with scratch_folder("http-") as folder:
            trio.run(compare, options, folder)
    except PeerNotInstalled as error:
        print(error, file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
