"""Sagas move money between hooks while they time out, are cancelled, and lose workers and leaders.

Each balance must equal what the runs report: a transfer that was not sent has changed nothing.
"""

from __future__ import annotations

import signal
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random
from typing import Annotated, Final

import trio
import typer

from proofs.bank.bank_worker import QUEUE, SENT, Transfer, transfer
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.job_workers import Workers
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import Client
from tremula.client.api.jobs import JobHandle

ACCOUNTS: Final = [f"account-{number}" for number in range(40)]
OPENING_CENTS: Final = 500
INTERVAL_S: Final = 0.08  # between transfers
FAULT_S: Final = 5.0  # longer than a run's lease
CALM_S: Final = 10.0
ENDINGS: Final = {SENT, "cancelled", "Decline", "CallExpired", "TimeoutError"}


class Bank:
    """Orders the transfers, and injects the faults."""

    def __init__(self, cluster: RealCluster, client: Client, workers: Workers) -> None:
        self._cluster = cluster
        self._client = client
        self._workers = workers
        self._runs: list[tuple[Transfer, JobHandle]] = []
        self._random = Random(0)
        self._is_open = True

    async def order_transfers(self) -> None:
        async with trio.open_nursery() as nursery:
            while self._is_open:
                nursery.start_soon(self._order)
                await trio.sleep(INTERVAL_S)

    async def _order(self) -> None:
        random = self._random
        order = Transfer(
            source=random.choice(ACCOUNTS),
            target="closed" if random.random() < 0.1 else random.choice(ACCOUNTS),
            cents=random.randint(1, 100),
            call_timeout=random.choice([None, None, "80ms", "2s"]),
            timeout_s=random.choice([None, None, 0.1, 0.2, 2]),
        )
        handle = await self._client.start_workflow(transfer, order)
        self._runs.append((order, handle))
        if random.random() < 0.2:
            await trio.sleep(random.choice([0.05, 0.1, 1]))
            await handle.cancel()

    async def inject_faults(self, rounds: int) -> None:
        faults = (self._kill_worker, self._pause_worker, self._kill_leader, self._disable_hook)
        for fault in faults * rounds:
            await trio.sleep(CALM_S)
            await fault()
        self._is_open = False

    async def _kill_worker(self) -> None:
        await self._workers.kill(self._workers.alive[0])
        await self._workers.start()

    async def _pause_worker(self) -> None:
        self._workers.alive[0].send_signal(signal.SIGSTOP)
        await trio.sleep(FAULT_S)
        self._workers.alive[0].send_signal(signal.SIGCONT)

    async def _kill_leader(self) -> None:
        leader = await self._cluster.leader()
        await self._cluster.kill(leader)
        await self._cluster.leader(other_than=leader)
        await self._cluster.start(leader)

    async def _disable_hook(self) -> None:
        await self._client.hooks.disable("book")
        await trio.sleep(FAULT_S)
        await self._client.hooks.enable("book")

    async def is_idle(self) -> bool:
        queue = await self._client.queue(QUEUE).info()
        return not (queue["waiting"] or queue["running"])

    async def audit(self) -> list[Check]:
        expected = dict.fromkeys(ACCOUNTS, OPENING_CENTS)
        endings = Counter[str]()
        for order, handle in self._runs:
            job = await handle.info()
            endings[job["result"] or job["state"]] += 1
            if job["result"] == SENT:
                expected[order.source] -= order.cents
                expected[order.target] += order.cents
        found = {name: await self._client.get(f"balances/{name}", int) or 0 for name in ACCOUNTS}
        wrong = [name for name in ACCOUNTS if found[name] != expected[name]]
        total = sum(found.values())
        counts = ", ".join(f"{count:,} {name}" for name, count in endings.most_common())
        return [
            Check("runs ended in every planned way", endings.keys() == ENDINGS, counts),
            Check("the total is unchanged", total == OPENING_CENTS * len(ACCOUNTS), f"{total:,}"),
            Check("balances match the runs' results", not wrong, f"{len(wrong)} wrong"),
        ]


async def prove(rounds: int, folder: Path, bars: Bars) -> Outcome:
    outcome = Outcome()
    async with RealCluster(folder) as cluster, cluster.client(timeout_ms=120_000) as client:
        await client.queue(QUEUE).define(
            lease="3s", losses_max=100, max_attempts=100, backoff=["100ms"]
        )
        for name in ACCOUNTS:
            await client.put(f"balances/{name}", OPENING_CENTS)
        workers = Workers(folder, cluster.cli_environment())
        workers.program = ["proofs.bank.bank_worker"]
        bank = Bank(cluster, client, workers)
        try:
            for _ in range(2):
                await workers.start()
            with bars.phase("transfer under faults"):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(bank.order_transfers)
                    await bank.inject_faults(rounds)
            await until(bank.is_idle, "all runs end", timeout_s=10 * TIMEOUT_S)
        finally:
            await workers.end()
        outcome.checks = await bank.audit()
        state = await cluster.until_converged()
        outcome.checks.append(Check("one state", True, state["digest"][:16]))
    return outcome


def main(
    rounds: Annotated[int, typer.Option(min=1, help="How often each fault occurs.")] = 3,
    keep: Annotated[bool, typer.Option(help="Keep the nodes' data and logs.")] = False,
) -> None:
    """Run transfers through faults, and compare the balances with the runs' results."""
    run_proof("three nodes, two workers", partial(prove, rounds), keep=keep)


if __name__ == "__main__":
    typer.run(main)
