"""A hook moves money between accounts, and another mirrors them.

Both run in workers with narrow tokens, which are killed in turn with the leader. The mirror in
PostgreSQL is added halfway, and PostgreSQL then crashes and stays down while transfers continue.
Some accounts never change, and some are deleted during that outage. Nothing is repaired.
"""

import json
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Annotated, Final

import psycopg
import trio
import typer

from proofs.access.admin import kill_leader, open_admin_client
from proofs.reporting.bars import Bar, Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from proofs.transfers.bank_transfers import ACCOUNTS, ORDERS, Account, Transfer
from tests.harness.processes import RealCluster
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import TrioClient, delete, publish, put
from tremula.events.event import WriteData

ACTIVE: Final = [str(number) for number in range(100)]
DORMANT: Final = [f"dormant-{number}" for number in range(20)]  # empty; half of them are closed
OPENING_CENTS: Final = 1_000
CENTS_MAX: Final = 600  # so that many transfers are declined
BATCH: Final = 100
BACKLOG_MAX: Final = 1_000
MIRROR_TIMEOUT_S: Final = 600.0
GRANTS: Final = {
    "transfer": [
        f"topics.read:{ORDERS}",
        f"keys.read:{ACCOUNTS}",
        f"keys.write:{ACCOUNTS}",
        "keys.read:counts/",
        "keys.write:counts/",
    ],
    "mirror": [f"keys.read:{ACCOUNTS}"],
}
MODULES: Final = {
    "transfer": "proofs.transfers.bank_transfers",
    "mirror": "proofs.transfers.bank_mirror",
}
VICTIMS: Final = ("transfer", "leader", "mirror")
Rows = dict[str, tuple[int, int]]  # the balance and the number of orders, by key


@dataclass(frozen=True)
class _Size:
    transfers: int
    outage_s: float
    kill_every_s: float


class _Run:
    def __init__(
        self,
        cluster: RealCluster,
        client: TrioClient,
        postgres: Postgres,
        size: _Size,
        stack: ExitStack,
    ) -> None:
        self.sent: Counter[str] = Counter()  # by account
        self.kills: Counter[str] = Counter()
        self.lowest_cents = OPENING_CENTS
        self.wrong_sums = 0
        self.commits = 0
        self._cluster = cluster
        self._client = client
        self._postgres = postgres
        self._size = size
        self._stack = stack
        self._url = postgres.create_database()
        self._endpoints = [str(cluster.endpoint(each)) for each in cluster.nodes]
        self._tokens: dict[str, str] = {}
        self._workers: dict[str, list[WorkerProcess]] = {}  # of each handler, the oldest first
        self._random = Random(0)
        self._is_over = False

    async def run(self, bar: Bar) -> None:
        client, total = self._client, self._size.transfers
        opened = [put(ACCOUNTS + name, Account(OPENING_CENTS)) for name in ACTIVE]
        await client.batch([*opened, *(put(ACCOUNTS + name, Account(0)) for name in DORMANT)])
        await self._deploy("transfer")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._kill_in_turn)
            await self._send_until(total // 2, bar)
            with psycopg.connect(self._url) as connection:
                connection.execute(
                    "CREATE TABLE accounts (key text PRIMARY KEY, balance int, orders int)"
                )
            await self._deploy("mirror")
            await self._send_until(total * 6 // 10, bar)
            await until(lambda: ACCOUNTS + DORMANT[0] in self.mirrored(), "the first pass")
            async with trio.open_nursery() as outage:
                outage.start_soon(self._crash_postgres)
                await self._send_until(total, bar)
            await self._wait_for_backlog(0)
            self._is_over = True

    async def _deploy(self, handler: str) -> None:
        grants = [f"handlers.manage:{handler}", *GRANTS[handler]]
        self._tokens[handler] = (await self._client.tokens.create(handler, grants))["token"]
        self._workers[handler] = [await self._start_worker(handler) for _ in range(2)]

    async def _start_worker(self, handler: str) -> WorkerProcess:
        self._endpoints.append(self._endpoints.pop(0))  # so that the workers use all nodes
        worker = WorkerProcess(
            ",".join(self._endpoints),
            self._cluster.folder,
            *SUPERVISED,
            MODULES[handler],
            TREMULA_TOKEN=self._tokens[handler],
            MIRROR_URL=self._url,
        )
        self._stack.enter_context(worker)
        await until(lambda: HOOKS_READY in worker.log, lambda: worker.log)
        return worker

    async def _send_until(self, total: int, bar: Bar) -> None:
        while self.sent.total() < total:
            events = []
            for _ in range(min(BATCH, total - self.sent.total())):
                source, target = self._random.sample(ACTIVE, 2)
                order = Transfer(target, self._random.randint(1, CENTS_MAX), self.sent[source])
                self.sent[source] += 1
                events.append(publish(ORDERS, order, key=source))
            await self._client.publish_batch(events)
            await self._wait_for_backlog(min(BACKLOG_MAX, self._size.transfers // 10))
            bar.update(self.sent.total())

    async def _wait_for_backlog(self, allowed: int) -> None:
        """Fail only if the transfers make no progress for a long time."""
        handled = await self._count_handled()
        while self.sent.total() - handled > allowed:
            handled = await self._wait_for_more_than(handled)

    async def _wait_for_more_than(self, before: int) -> int:
        async def count_if_more() -> int | None:
            handled = await self._count_handled()
            return handled if handled > before else None

        return await until(count_if_more, f"more than {before} transfers are handled")

    async def _count_handled(self) -> int:
        counts = await self.counts()
        return counts["made"] + counts["declined"]

    async def _kill_in_turn(self) -> None:
        for victim in cycle(VICTIMS):
            await trio.sleep(self._size.kill_every_s)
            if self._is_over and len(self.kills) == len(VICTIMS):
                return
            if victim == "leader":
                await kill_leader(self._cluster, self._client, down_s=self._size.kill_every_s / 2)
            elif victim in self._workers:
                self._workers[victim].pop(0).process.kill()
                self._workers[victim].append(await self._start_worker(victim))
            else:
                continue
            self.kills[victim] += 1

    async def _crash_postgres(self) -> None:
        await trio.to_thread.run_sync(self._postgres.stop)
        await self._client.batch([delete(ACCOUNTS + name) for name in DORMANT[::2]])
        await trio.sleep(self._size.outage_s)
        await trio.to_thread.run_sync(self._postgres.start)

    async def audit(self) -> None:
        """Check every committed state. The writes of one transfer have the same cause."""
        balances: dict[str, int] = {}
        cause = None
        async with self._client.subscribe("hooks.kv.write_committed", "earliest") as events:
            async for event in events:
                if event.key is None or not event.key.startswith(ACCOUNTS):
                    continue
                if event.causation_id != cause:
                    cause = event.causation_id
                    self.commits += 1
                    self.wrong_sums += sum(balances.values()) != OPENING_CENTS * len(ACTIVE)
                balances[event.key] = json.loads(event.data[WriteData.VALUE])["balance"]
                self.lowest_cents = min(self.lowest_cents, balances[event.key])

    async def counts(self) -> Counter[str]:
        entries = [entry async for entry in self._client.every_key("counts/")]
        return Counter({each.key.removeprefix("counts/"): int(each.value) for each in entries})

    async def stored(self) -> Rows:
        values = {
            each.key: json.loads(each.value) async for each in self._client.every_key(ACCOUNTS)
        }
        return {key: (value["balance"], value["orders"]) for key, value in values.items()}

    def mirrored(self) -> Rows:
        with psycopg.connect(self._url) as connection:
            rows = connection.execute("SELECT key, balance, orders FROM accounts")
            return {key: (balance, orders) for key, balance, orders in rows}


async def prove(folder: Path, size: _Size, postgres: Postgres, bars: Bars) -> Outcome:
    """Run the proof in an empty folder."""
    began = trio.current_time()
    async with RealCluster(folder) as cluster, open_admin_client(cluster) as client:
        with ExitStack() as stack:
            run = _Run(cluster, client, postgres, size, stack)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.audit)
                with bars.phase("transfers", size.transfers) as bar:
                    await run.run(bar)
                outcome = await _check(run, client, bars)
                nursery.cancel_scope.cancel()
    took = f"{size.transfers:,} in {trio.current_time() - began:.0f} s"
    outcome.statistics = [
        ("transfers", took),
        ("killed", ", ".join(f"{victim} {count}" for victim, count in run.kills.items())),
        ("PostgreSQL was down", f"{size.outage_s:.0f} s"),
    ]
    return outcome


async def _check(run: _Run, client: TrioClient, bars: Bars) -> Outcome:
    stored, counts, sent = await run.stored(), await run.counts(), run.sent
    with bars.phase("the mirror and the audit catch up"), suppress(AssertionError):  # as checks
        await until(lambda: run.commits >= sent.total())
        await until(lambda: run.mirrored() == stored, timeout_s=MIRROR_TIMEOUT_S)
    mirrored = run.mirrored()
    differing = [key for key in stored | mirrored if stored.get(key) != mirrored.get(key)]
    miscounted = [name for name in ACTIVE if stored[ACCOUNTS + name][1] != sent[name]]
    cents = sum(balance for balance, _ in stored.values())
    dead = [len(await client.group(f"hook.{handler}").dead_letters()) for handler in MODULES]
    outcome = Outcome()
    outcome.checks = [
        Check(
            "the sum was the same after every commit",
            cents == OPENING_CENTS * len(ACTIVE) and not run.wrong_sums,
            f"{cents:,} cents, wrong after {run.wrong_sums} of {run.commits:,} commits",
        ),
        Check("no account went below zero", run.lowest_cents >= 0, f"lowest: {run.lowest_cents}"),
        Check(
            "each transfer was handled once, in the order of its account",
            not miscounted and not counts["out_of_order"] and run.commits == sent.total(),
            f"{counts['made']:,} made, {counts['declined']:,} declined,"
            f" {counts['out_of_order']} out of order, {len(miscounted)} wrong accounts",
        ),
        Check(
            "the mirror equals the store",
            not differing,
            f"{len(mirrored)} rows, {len(differing)} differ",
        ),
        Check("there are no dead letters", not any(dead), f"{sum(dead)}"),
    ]
    return outcome


def main(
    transfers: Annotated[int, typer.Option("--transfers", min=1_000)] = 100_000,
    outage: Annotated[float, typer.Option("--outage", help="Of PostgreSQL, in seconds.")] = 60,
    kill_every: Annotated[float, typer.Option("--kill-every", help="In seconds.")] = 10,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the data and the logs.")] = False,
) -> None:
    """Make transfers and mirror their accounts while leaders, workers and PostgreSQL fail."""
    size = _Size(transfers, outage, kill_every)
    title = "three nodes, PostgreSQL, and two hooks with two workers each"
    with Postgres(is_durable=True) as postgres:
        run_proof(title, lambda folder, bars: prove(folder, size, postgres, bars), keep=keep)


if __name__ == "__main__":
    typer.run(main)
