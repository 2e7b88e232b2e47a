"""Compare the relay with direct publishing, on Postgres and three nodes.

throughput: a backlog against `publish_batch` with the same events, in batches of the relay's size.
latency: from the start of COMMIT, or of `publish`, until a subscriber has the event.
memory: the relay's peak memory after a backlog of a tenth of the rows, and after all of them.
"""

import argparse
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import psycopg

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.targets import at_least
from tests.harness.cleanup import kill_at_exit
from tests.harness.outbox import running_cluster
from tests.harness.processes import NAMES
from tests.harness.servers.databases import Postgres
from tremula import Client, open_client, outbox, publish
from tremula.effects import emit
from tremula.limits.keys import OUTBOX_BATCH_ROWS_MAX
from tremula.outbox.rows import encode

PAYLOAD = {"order": 17, "note": "x" * 78}  # 100 bytes
EVENTS = {
    "JSON": publish("bench.events", PAYLOAD, key="customer-17"),
    "bytes": publish("bench.events", b"x" * 100, key="customer-17"),
}
IN_FLIGHT = 4  # batches that are published directly
SAMPLES = 100


@contextmanager
def relay_process(url: str, environment: dict[str, str]) -> Iterator[int]:
    command = [sys.executable, "-m", "cluster.cli", "outbox", "relay", "--database", url]
    with subprocess.Popen(command, env=environment, start_new_session=True) as process:
        kill_at_exit(process.pid)
        try:
            yield process.pid
        finally:
            process.terminate()


def relay_rate(
    client: Client, database: psycopg.Connection, rows: int, kind: str = "JSON"
) -> float:
    """Commit a backlog at once, and time it until its last row has arrived.

    That row is a reply. A subscriber would make its node decode every event, on this side only.
    """
    request = client.request(*emit("bench.end", "", reply_within="10m"))
    insert = "INSERT INTO tremula_outbox (effect) SELECT %s FROM generate_series(1, %s)"
    database.execute(insert, (encode(EVENTS[kind]), rows))
    outbox.respond(database, request, "")
    database.commit()
    started = time.perf_counter()
    assert client.reply(request, timeout="10m") is not None
    return rows / (time.perf_counter() - started)


def direct_rate(client: Client, rows: int, kind: str) -> float:
    """The events are encoded beforehand, which favors direct publishing."""
    batches = [[EVENTS[kind]] * OUTBOX_BATCH_ROWS_MAX] * (rows // OUTBOX_BATCH_ROWS_MAX)
    started = time.perf_counter()
    with ThreadPoolExecutor(IN_FLIGHT) as threads:
        count = sum(written.number for written in threads.map(client.publish_batch, batches))
    return count / (time.perf_counter() - started)


def throughput(client: Client, database: psycopg.Connection, rows: int, kind: str) -> None:
    relayed = relay_rate(client, database, rows, kind)
    time.sleep(rows / 50_000)  # direct publishing must not pay for indexing the relay's events
    direct = direct_rate(client, rows, kind)
    record(f"a backlog of {kind}", "/s", relayed, direct, "direct", ratio_target=at_least(0.5))


def latency(client: Client, database: psycopg.Connection) -> None:
    relayed, direct = [], []
    with client.subscribe("bench.latency") as events:
        for _ in range(SAMPLES):
            outbox.publish(database, "bench.latency", PAYLOAD)
            time.sleep(0.01)  # each sample starts on an idle system
            started = time.perf_counter()
            database.commit()
            next(events)
            relayed.append(time.perf_counter() - started)
            time.sleep(0.01)
            started = time.perf_counter()
            client.publish("bench.latency", PAYLOAD)
            next(events)
            direct.append(time.perf_counter() - started)
    relayed_ms, direct_ms = 1000 * median(relayed), 1000 * median(direct)
    name = "`COMMIT` to a subscriber, one at a time"
    record(name, "ms", relayed_ms, direct_ms, "direct", ratio_target=at_least(0.33))


def memory(client: Client, database: psycopg.Connection, rows: int, pid: int) -> None:
    for backlog in (rows // 10, rows):
        relay_rate(client, database, backlog)
        peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
        record(f"the relay's peak memory after {backlog:,} rows", "MiB", peak_kib / 1024)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=50_000, help="for throughput; 0 skips it")
    parser.add_argument("--backlog", type=int, default=1_000_000, help="for memory; 0 skips it")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    with (
        benchmark("outbox") as folder,
        Postgres(is_durable=True) as server,
        running_cluster(folder, NAMES) as cluster,
    ):
        url, environment = server.create_database(), cluster.cli_environment()
        outbox.Table(url).create()
        with (
            open_client(environment["TREMULA_ENDPOINTS"]) as client,
            psycopg.connect(url) as database,
            relay_process(url, environment) as pid,
        ):
            relay_rate(client, database, 1_000)  # waits for the election
            for _ in range(arguments.rounds):
                latency(client, database)
                for kind in EVENTS if arguments.rows else ():
                    throughput(client, database, arguments.rows, kind)
            if arguments.backlog:
                memory(client, database, arguments.backlog, pid)


if __name__ == "__main__":
    main()
