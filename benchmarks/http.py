"""Benchmark the HTTP API against etcd's JSON gateway. See README.md.

Systems that are not being measured are paused.
"""

import argparse
import json
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

import trio
from websockets.sync.client import connect

from benchmarks.compare import WARM_UP_S, our_processes, paused
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.http_wire import HOST, HttpConnection, drive, request
from benchmarks.peers.peer_cluster import free_ports
from benchmarks.peers.rows import Measured
from benchmarks.peers.targets import at_least, at_most
from cluster.gateway.requests.route_call import PREFIX
from tests.harness.gateways import gateway_process
from tests.harness.processes import RealCluster

KEYS = 1_000
VALUE = b"x" * 100
EVENTS_PER_S = 200
REQUESTS_PER_S = 1_000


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


def rate(port: int, calls: Iterator[bytes], seconds: float, connections: int = 64) -> float:
    drive(port, calls, WARM_UP_S, connections=connections)
    found = drive(port, calls, seconds, connections=connections)
    assert not found.failed, f"{found.failed} requests have failed"
    return found.calls / found.seconds


def measure_round(cluster: RealCluster, port: int, etcd: EtcdCluster, seconds: float) -> None:
    """Run every workload once, measuring the compared systems back to back."""
    for verb, calls, their_calls, target in (
        ("GET", gets(), etcd_calls("range"), at_least(1.2, regression=0.6)),
        ("PUT", puts(), etcd_calls("put", VALUE), at_least(1.2, regression=0.75)),
    ):
        with paused(etcd.processes()):
            mine = rate(port, calls, seconds)
        with paused(our_processes(cluster)):
            theirs = rate(etcd.client_ports[etcd.leader()], their_calls, seconds)
        record(f"`{verb}`, 64 in flight", "/s", mine, theirs, "etcd", ratio_target=target)
    with paused(etcd.processes()):
        record("pages of 100 events, 8 in flight", "/s", rate(port, pages(), seconds, 8))
        websocket, name = event_latency(port, seconds), "publish to a WebSocket, at 200/s"
        record(name, "ms", websocket.median_ms, target=at_most(5))
        record(f"{name}, p99", "ms", websocket.percentile_ms(99), target=at_most(10))
        api = drive(port, gets_and_puts(), seconds, rate=REQUESTS_PER_S)
        record("`GET` and `PUT` at 1,000/s, p99", "ms", api.percentile_ms(99), target=at_most(100))


async def compare(options: argparse.Namespace, folder: Path) -> None:
    (folder / "peer").mkdir()
    etcd = EtcdCluster(find_etcd(options.binary), folder / "peer")
    async with RealCluster(folder / "ours") as cluster:
        endpoints = ",".join(str(cluster.endpoint(label)) for label in cluster.nodes)
        (port,) = free_ports(1)
        with ExitStack() as stack:
            start = gateway_process(endpoints, f"{HOST}:{port}")
            await trio.to_thread.run_sync(stack.enter_context, start)
            stack.enter_context(etcd)
            names = [f"bench/{number}" for number in range(KEYS)]
            text = VALUE.decode()
            mine = [{"put": {"key": name, "value": text}} for name in names]
            fill(port, f"{PREFIX}/txn", mine, "then")
            theirs = [
                {"requestPut": {"key": to_base64(name.encode()), "value": to_base64(VALUE)}}
                for name in names
            ]
            fill(etcd.client_ports[etcd.leader()], "/v3/kv/txn", theirs, "success")
            for _ in range(options.rounds):
                await trio.to_thread.run_sync(measure_round, cluster, port, etcd, options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench http", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--seconds", type=float, default=3.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with benchmark("http") as folder:
        trio.run(compare, options, folder)


if __name__ == "__main__":
    main()
