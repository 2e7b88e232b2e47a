"""Check that the events equal the committed rows, each once and in order for each writer.

Eight writers commit to Postgres, roll back a tenth of their transactions and hold some open.
Meanwhile relays and the leader are killed and paused, and Postgres crashes.

Halfway, the relays are paused while rows are delivered but not deleted. By default that outage
outlasts message ids and sessions in real time. Idempotency keys last a day, so the nodes are also
restarted with clocks that are 25 hours ahead.
"""

import argparse
import itertools
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import psycopg
import trio

from tests.harness.cleanup import kill_at_exit, scratch_folder
from tests.harness.outbox import contents, execute, status
from tests.harness.processes import NAMES, RealCluster
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import until
from tremula import open_client, outbox
from tremula.limits.events import MESSAGE_ID_WINDOW_MS
from tremula.limits.keys import SESSION_IDLE_MS, SESSION_TOUCH_MS
from tremula.outbox.relay import TTL_MS

WRITERS = 8
RELAYS = 3
TOPIC = "proof.orders"
OUTAGE_S = max(MESSAGE_ID_WINDOW_MS, SESSION_IDLE_MS + SESSION_TOUCH_MS) // 1000 + 30
BLOCK_DELETES = (
    "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'blocked'; END$$",
    "CREATE TRIGGER fail BEFORE DELETE ON tremula_outbox FOR EACH ROW EXECUTE FUNCTION fail()",
)


class Proof:
    def __init__(self, cluster: RealCluster, postgres: Postgres, options: argparse.Namespace):
        self.cluster, self.postgres, self.options = cluster, postgres, options
        self.url = postgres.create_database()
        outbox.Table(self.url).create()
        execute(self.url, "CREATE TABLE orders (number int PRIMARY KEY)")
        self.relays: dict[int, subprocess.Popen[bytes]] = {}
        self.counts: Counter[str] = Counter()
        self.log = cluster.folder / "relays.log"
        self.is_over = threading.Event()

    async def run(self) -> None:
        total = self.options.transactions
        first, second = total * 45 // 100, total * 55 // 100
        try:
            for _ in range(RELAYS):
                self.start_relay()
            await until(lambda: self.log.read_text().count("INFO") >= RELAYS, "the relays start")
            await self.write_with_faults(range(first))
            await self.long_outage(range(first, second))
            await self.write_with_faults(range(second, total))
            await until(lambda: status(self.url) == (0, 0, 0), "the outbox is empty")
            assert all(relay.poll() is None for relay in self.relays.values()), "a relay exited"
        finally:
            self.is_over.set()
            for relay in self.relays.values():
                relay.kill()
                relay.wait()
        log = self.log.read_text()
        assert "Traceback" not in log, log
        await trio.to_thread.run_sync(self.check)

    def check(self) -> None:
        with psycopg.connect(self.url) as database:
            committed = {number for (number,) in database.execute("SELECT number FROM orders")}
        arrived = self.arrived()
        by_writer = [[each for each in arrived if each % WRITERS == n] for n in range(WRITERS)]
        problems = {
            "lost": len(committed - {*arrived}),
            "not committed": len({*arrived} - committed),
            "duplicates": len(arrived) - len({*arrived}),
            "writers out of order": sum(numbers != sorted(numbers) for numbers in by_writer),
        }
        print(f"{dict(self.counts)}\n{len(committed)} committed, {len(arrived)} events: {problems}")
        assert committed
        assert not any(problems.values())

    def arrived(self) -> list[int]:
        with open_client([self.cluster.endpoint(name) for name in NAMES]) as client:
            return contents(client, TOPIC)

    # --- writers ---

    async def write(self, numbers: range) -> None:
        async def writer(own: range) -> None:
            await trio.to_thread.run_sync(self.write_each, own, abandon_on_cancel=True)

        async with trio.open_nursery() as nursery:
            for offset in range(WRITERS):
                nursery.start_soon(writer, numbers[offset::WRITERS])

    def write_each(self, numbers: range) -> None:
        remaining = iter(numbers)
        while not self.is_over.wait(0.1):
            try:
                with psycopg.connect(self.url) as database:
                    for number in remaining:
                        self.transact(database, number)
                    return
            except psycopg.OperationalError:
                continue  # the table `orders` will show whether it committed

    def transact(self, database: psycopg.Connection, number: int) -> None:
        time.sleep(WRITERS / self.options.rate)
        outbox.publish(database, TOPIC, number, key=str(number % WRITERS))
        database.execute("INSERT INTO orders VALUES (%s)", (number,))
        if random.random() < 0.001:
            self.counts["held open"] += 1
            time.sleep(random.uniform(2, 5))
        if random.random() < 0.1:
            self.counts["rolled back"] += 1
            database.rollback()
        else:
            database.commit()

    # --- faults ---

    async def write_with_faults(self, numbers: range) -> None:
        faults = [
            self.kill_relay, self.kill_leader, self.crash_postgres, self.pause_relay,
            self.pause_leader,
        ]  # fmt: skip
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.write, numbers)
            for fault in itertools.cycle(random.sample(faults, len(faults))):
                await trio.sleep(random.uniform(1, 3))
                if not nursery.child_tasks:
                    break
                await fault()
                self.counts[fault.__name__] += 1

    def start_relay(self) -> None:
        command = [sys.executable, "-m", "cluster.cli", "outbox", "relay", "--database", self.url]
        with self.log.open("a") as log:
            environment = self.cluster.cli_environment()
            relay = subprocess.Popen(command, env=environment, stderr=log, start_new_session=True)
        kill_at_exit(relay.pid)
        self.relays[relay.pid] = relay

    async def active_relay(self) -> subprocess.Popen[bytes]:
        """Wait for a living relay to be elected, and give it time to get to work."""
        async with self.cluster.client() as client:

            async def find() -> subprocess.Popen[bytes] | None:
                for lock in await client.locks("outbox/"):
                    if (leader := await client.election(lock.name).leader()) and leader.value:
                        return self.relays.get(int(leader.value.split()[1]))
                return None

            relay = await until(find, "a relay is active")
        await trio.sleep(random.uniform(0, 0.5))
        return relay

    async def kill_relay(self) -> None:
        relay = await self.active_relay()
        relay.kill()
        self.relays.pop(relay.pid).wait()
        self.start_relay()
        await self.active_relay()

    async def pause_relay(self) -> None:
        relay = await self.active_relay()
        relay.send_signal(signal.SIGSTOP)
        await trio.sleep(TTL_MS / 1000 + 2)
        relay.send_signal(signal.SIGCONT)

    async def kill_leader(self) -> None:
        leader = await self.cluster.leader()
        await self.cluster.kill(leader)
        await self.cluster.start(leader)

    async def pause_leader(self) -> None:
        leader = await self.cluster.leader()
        self.cluster.pause(leader)
        await trio.sleep(4)
        self.cluster.resume(leader)

    async def crash_postgres(self) -> None:
        await self.active_relay()
        await trio.to_thread.run_sync(self.postgres.stop)
        await trio.to_thread.run_sync(self.postgres.start)

    async def long_outage(self, numbers: range) -> None:
        await until(lambda: not status(self.url).backlog, "the outbox is empty")
        execute(self.url, *BLOCK_DELETES)
        before = len(await trio.to_thread.run_sync(self.arrived))
        await self.write(numbers)
        for relay in self.relays.values():
            relay.send_signal(signal.SIGSTOP)
        execute(self.url, "DROP TRIGGER fail ON tremula_outbox")
        in_doubt = len(await trio.to_thread.run_sync(self.arrived)) - before
        assert in_doubt, "the outage must begin with rows that are delivered but not deleted"
        print(
            f"outage of {self.options.outage} s, {in_doubt} delivered rows not deleted", flush=True
        )
        async with self.cluster.client() as client:
            first = await client.publish("proof.canary", "", message_id="canary")
            await client.put("canary", "", ttl="24h")  # on the same clock as idempotency keys
        await self.cluster.kill(*NAMES)
        for node in self.cluster.nodes.values():
            node.program = ("tests.harness.faults.wrong_clock", str(25 * 3600))
        await self.cluster.start(*NAMES)
        await trio.sleep(self.options.outage)
        async with self.cluster.client() as client:
            assert await client.get("canary") is None, "a day has not passed for the cluster"
            again = await client.publish("proof.canary", "", message_id="canary")
            assert again != first or self.options.outage < OUTAGE_S, "a message id has survived"
        for relay in self.relays.values():
            relay.send_signal(signal.SIGCONT)


async def prove(folder: Path, postgres: Postgres, options: argparse.Namespace) -> None:
    async with RealCluster(folder) as cluster:
        await Proof(cluster, postgres, options).run()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=100_000)
    parser.add_argument("--rate", type=int, default=1_000, help="most transactions per second")
    parser.add_argument("--outage", type=int, default=OUTAGE_S, help="in seconds")
    options = parser.parse_args()
    with scratch_folder("tremula-outbox-") as folder, Postgres(is_durable=True) as postgres:
        trio.run(prove, folder, postgres, options)


if __name__ == "__main__":
    main()
