"""Compare an ordinary transaction with PostgreSQL.

    ./dev bench orders [--only nodes] [--rounds 7]

A checkout reads an order, two prices and a customer, and writes two keys. See README.md.
"""

import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import count
from multiprocessing import get_context
from pathlib import Path
from random import Random
from statistics import median

import psycopg
import trio
import typer

from benchmarks.conditions import network, systems
from benchmarks.hooks import wait_handled
from benchmarks.peers.figures import benchmark, record
from benchmarks.workers import Rate, open_cluster, record_rates, take_turns
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED
from tremula import TrioClient, open_trio_client, publish, put

HOOKS = """
import os
from dataclasses import dataclass
os.environ.update(VARIABLES)
from tremula import Decline, HookContext, hook
@dataclass
class Order:
    id: int
    products: list[int]
@hook("checkout", start="earliest")
def checkout(context: HookContext, order: Order) -> int:
    store = context.store
    if store.get(f"orders/{order.id}", int) is not None:
        raise Decline("already ordered")
    cents = sum(store.get(f"prices/{product}", int) for product in order.products)
    spent = store.get(f"spent/{context.key}", int) or 0
    store.put(f"orders/{order.id}", cents)
    store.put(f"spent/{context.key}", spent + cents)
    return cents
"""
TABLES = """
CREATE TABLE orders(id int PRIMARY KEY, cents int);
CREATE TABLE prices(id int PRIMARY KEY, cents int);
CREATE TABLE spent(customer text PRIMARY KEY, cents int);
INSERT INTO prices SELECT generate_series(0, {products}), 100;
"""
CUSTOMERS, PRODUCTS, PRICE = 20_000, 1_000, 100
BACKLOG, BATCH = 3_000, 100
PROCESSES = 4  # of psycopg
LONE_REQUESTS = 30
QUORUM = {"TREMULA_LOCAL_READS": "false"}
LOCAL = {"TREMULA_LOCAL_READS": "true"}
ON_NODES = '[hooks]\nmodules = ["bench_code"]\n'
PLACES = {"nodes": "on three nodes", "worker": "in one worker"}
Order = tuple[int, list[int], str]  # its id, its products and its customer

_ids, _random = count(), Random(1)


def new_order() -> Order:
    return next(_ids), _random.sample(range(PRODUCTS), 2), f"c{_random.randrange(CUSTOMERS)}"


def code_with(variables: dict[str, str]) -> str:
    return HOOKS.replace("VARIABLES", repr(variables))


async def prepare(client: TrioClient) -> None:
    for first in range(0, PRODUCTS, BATCH):
        await client.batch([put(f"prices/{n}", PRICE) for n in range(first, first + BATCH)])
    await until(client.hooks.list)
    await trio.sleep(3)  # for the partitions to spread over the nodes
    await tremula_rate(client)


async def tremula_rate(client: TrioClient) -> float:
    orders = [new_order() for _ in range(BACKLOG)]
    events = [
        publish("checkout", json.dumps({"id": number, "products": products}), key=customer)
        for number, products, customer in orders
    ]
    before, began = await client.count(prefix="orders/"), time.monotonic()
    for start in range(0, BACKLOG, BATCH):
        first, _ = await client.publish_batch(events[start : start + BATCH])

    async def is_complete() -> bool:
        return await client.count(prefix="orders/") == before + BACKLOG

    await wait_handled(client, "checkout", first + BATCH - 1)
    await until(is_complete)
    return BACKLOG / (time.monotonic() - began)


def check_out_in_sql(url: str, orders: list[Order]) -> None:
    with psycopg.connect(url) as connection:

        def read(query: str, key: object) -> int | None:
            row = connection.execute(query, [key]).fetchone()
            return row and row[0]

        for number, products, customer in orders:
            assert read("SELECT cents FROM orders WHERE id = %s", number) is None
            cents = sum(read("SELECT cents FROM prices WHERE id = %s", n) or 0 for n in products)
            spent = read("SELECT cents FROM spent WHERE customer = %s FOR UPDATE", customer) or 0
            connection.execute("INSERT INTO orders VALUES(%s, %s)", [number, cents])
            connection.execute(
                "INSERT INTO spent VALUES(%s, %s)"
                " ON CONFLICT(customer) DO UPDATE SET cents = excluded.cents",
                [customer, spent + cents],
            )
            connection.commit()


@asynccontextmanager
async def open_postgres() -> AsyncIterator[Rate]:
    """One durable server, without a queue or replicas. Each customer belongs to one process."""
    pool = ProcessPoolExecutor(PROCESSES, get_context("spawn"))
    with Postgres(is_durable=True) as server, pool:
        url = server.create_database()
        with psycopg.connect(url) as connection:
            connection.execute(TABLES.format(products=PRODUCTS))

        def rate() -> float:
            orders = [new_order() for _ in range(BACKLOG)]
            shares = [
                [each for each in orders if hash(each[2]) % PROCESSES == n]
                for n in range(PROCESSES)
            ]
            began = time.monotonic()
            list(pool.map(partial(check_out_in_sql, url), shares))
            return BACKLOG / (time.monotonic() - began)

        await trio.to_thread.run_sync(rate)  # starts the processes
        yield partial(trio.to_thread.run_sync, rate)


async def compare_rates(folder: Path, place: str, rounds: int) -> None:
    workers = [[*SUPERVISED, "bench_code"]] if place == "worker" else []
    settings = "" if workers else ON_NODES
    variants = {"local reads": LOCAL, "reads confirmed by a quorum": QUORUM}
    async with AsyncExitStack() as stack:
        sides: dict[str, Rate] = {"PostgreSQL": await stack.enter_async_context(open_postgres())}
        for name, variables in variants.items():
            code = code_with(variables)
            cluster = open_cluster(folder, code, *workers, settings=settings)
            client = await stack.enter_async_context(cluster)
            await prepare(client)
            sides[name] = partial(tremula_rate, client)
        rates = await take_turns(sides, rounds)
    for name in variants:
        record_rates(f"{PLACES[place]}, {name}", rates[name], rates["PostgreSQL"], "PostgreSQL")


async def latency_s(request: Callable[[], Awaitable[object]]) -> float:
    times_s = []
    for _ in range(LONE_REQUESTS):
        began = time.monotonic()
        await request()
        times_s.append(time.monotonic() - began)
    return median(times_s)


async def time_across_zones(
    folder: Path, name: str, variables: dict[str, str], rounds: int
) -> None:
    await trio.Path(folder).mkdir()
    await trio.Path(folder, "bench_code.py").write_text(code_with(variables))
    zones = systems.Conditions(fsync_ms=2, round_trip_ms=2, settings=ON_NODES)
    async with (
        systems.start_tremula(folder, zones) as system,
        open_trio_client(str(system.leader)) as client,
    ):

        async def check_out() -> None:
            number, products, customer = new_order()
            order = {"id": number, "products": products}
            assert await client.call("checkout", order, key=customer) == 2 * PRICE

        await prepare(client)
        for _ in range(rounds):
            call_s = await latency_s(check_out)
            put_s = await latency_s(partial(client.put, "k", "v"))
            record(f"a lone call across zones, {name}", "ms", 1000 * call_s, 1000 * put_s, "a put")


async def measure(folder: Path, only: str, rounds: int) -> None:
    for place in PLACES:
        if only in place:
            await compare_rates(folder, place, rounds)
    if only == "zones":
        await time_across_zones(folder / "local", "local reads", LOCAL, rounds)
        await time_across_zones(folder / "quorum", "reads confirmed by a quorum", QUORUM, rounds)


def main(only: str = "", rounds: int = 7) -> None:
    if only == "zones":
        network.isolate()
    with benchmark("orders") as folder:
        trio.run(measure, folder, only, rounds)


if __name__ == "__main__":
    typer.run(main)
