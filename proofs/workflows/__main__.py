"""Order flows while workers and leaders are killed and paused.

Each round starts a share of the orders. Some are paid at once, which races with their wait; others
are paid or cancelled in the next round, or never paid. A paid order calls a hook, whose commit
races with the call's timeout. Halfway, the workers are replaced by a version with one more step.
"""

import json
import signal
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from proofs.workflows.order_worker import (
    CANCELLED,
    GIFTS,
    GIVEN,
    PARCELS,
    QUEUE,
    SHIPPED,
    UNDELIVERABLE,
    UNPAID,
    Order,
    fulfil,
)
from tests.harness.job_workers import Workers
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tremula import TrioJobHandle, start_workflow
from tremula.client import TrioClient

WORKERS: Final = 3
ROUND_ORDERS: Final = 1_000
LEASE: Final = "3s"
PAUSED_S: Final = 4.0  # longer than a lease
FATES: Final = (UNPAID, UNDELIVERABLE, CANCELLED, *[SHIPPED] * 8)
CALL_OUTCOMES: Final = {GIVEN, "Decline", "CallExpired"}


class Shop:
    """Places the orders and injects the faults."""

    def __init__(self, cluster: RealCluster, client: TrioClient, workers: Workers) -> None:
        self.runs: dict[Order, TrioJobHandle] = {}
        self.upgraded: list[Order] = []  # placed on the old code, and paid on the new
        self._cluster, self._client, self._workers = cluster, client, workers
        self._open: list[Order] = []

    async def deploy(self, version: int) -> None:
        self._workers.program = ["proofs.workflows.order_worker", str(version)]
        for process in list(self._workers.alive):
            await self._workers.kill(process)
        for _ in range(WORKERS):
            await self._workers.start()
        self.upgraded = [each for each in self._open if each.fate == SHIPPED]

    async def place(self, orders: list[Order]) -> None:
        """Start these orders, pay some of them, and pay or cancel the rest of the last round."""
        starts = [start_workflow(fulfil, order, id=order.id) for order in orders]
        self.runs.update(zip(orders, await self._client.submit_many(starts), strict=True))
        due, self._open = self._open, []
        for order in orders:
            (due if order.price % 2 and order.fate != CANCELLED else self._open).append(order)
        async with trio.open_nursery() as nursery:
            for order in due:
                nursery.start_soon(self._decide, order)

    async def _decide(self, order: Order) -> None:
        async def awaits_payment() -> bool:
            return bool((await self.runs[order].timeline())["is_waiting"])

        if order.fate == CANCELLED:
            await until(awaits_payment, f"order {order.id} waits", timeout_s=10 * TIMEOUT_S)
            await self.runs[order].cancel()
        elif order.fate != UNPAID:
            await self._client.publish("payments.received", order.price, key=order.id)

    async def disturb(self, *, kills_leader: bool) -> None:
        """While steps run, kill a worker, pause another, and kill or pause the leader."""
        cluster, workers = self._cluster, self._workers
        leader, executed = await cluster.leader(), len(workers.records())

        async def steps_run() -> bool:
            return len(workers.records()) > executed + len(self._open)

        await until(steps_run, "steps run")
        killed, paused, *_ = workers.alive
        paused.send_signal(signal.SIGSTOP)
        cluster.pause(leader)
        await workers.kill(killed)
        await workers.start()
        if kills_leader:
            await cluster.kill(leader)
        await cluster.leader(other_than=leader)
        await trio.sleep(PAUSED_S)
        paused.send_signal(signal.SIGCONT)
        cluster.resume(leader)
        if kills_leader:
            await cluster.start(leader)

    async def has_at_most(self, unfinished: int) -> bool:
        queue = await self._client.queue(QUEUE).info()
        return bool(queue["waiting"] + queue["running"] <= unfinished)


async def prove(count: int, folder: Path, bars: Bars) -> Outcome:
    orders = [Order(str(n), 1 + n % 5, 100 + n % 97, FATES[n % len(FATES)]) for n in range(count)]
    rounds, outcome = max(2, count // ROUND_ORDERS), Outcome()
    async with RealCluster(folder) as cluster, cluster.client(timeout_ms=120_000) as client:
        workers = Workers(folder, cluster.cli_environment())
        await client.queue(QUEUE).define(
            lease=LEASE, losses_max=100, max_attempts=100, backoff=["100ms"]
        )
        shop, began = Shop(cluster, client, workers), trio.current_time()
        try:
            for number in range(rounds):
                if number in (0, rounds // 2):
                    await shop.deploy(2 if number else 1)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(partial(shop.disturb, kills_leader=number % 2 == 0))
                    await shop.place(orders[number::rounds])
                has_caught_up = partial(shop.has_at_most, count // rounds)
                await until(has_caught_up, "the workers catch up", timeout_s=10 * TIMEOUT_S)
                bars.print_message(f"round {number + 1} of {rounds}: {len(shop.runs):,} orders")
            await shop.place([])
            await until(partial(shop.has_at_most, 0), "all runs end", timeout_s=10 * TIMEOUT_S)
        finally:
            await workers.end()
        outcome.statistics = [
            ("orders", f"{count:,} in {trio.current_time() - began:.0f} s"),
            ("killed", f"{len(workers.killed)} workers and {(rounds + 1) // 2} leaders"),
            ("paused", f"{rounds} workers and {rounds // 2} leaders"),
        ]
        with bars.phase("check the ledger"):
            outcome.checks = await _check(client, shop, workers)
        state = await cluster.until_converged()
        outcome.checks.append(Check("one state", True, state["digest"][:16]))
    return outcome


def _expected_steps(order: Order) -> list[tuple[str, int]]:
    """Return the steps that an order must book, with their values."""
    items = order.items * PARCELS
    reserve, release, capture = ("reserve", items), ("release", items), ("capture", order.price)
    if order.fate == SHIPPED:
        return [reserve, capture, *[("ship", order.items)] * PARCELS, ("close", 1)]
    if order.fate == UNDELIVERABLE:
        return [reserve, capture, ("refund", order.price), release]
    return [reserve, release]


async def _check(client: TrioClient, shop: Shop, workers: Workers) -> list[Check]:
    steps: dict[str | None, list[tuple[str, int]]] = defaultdict(list)
    screened = Counter[str | None]()
    reports: list[tuple[str | None, str]] = []  # each order with the outcome of its call
    tokens: dict[tuple[int, str], int] = {}  # of the recorded execution of each step
    async for page in client.every_event(pattern="ledger.*"):
        for event in page.events:
            step, (value, job, token) = event.topic.partition(".")[2], json.loads(event.payload)
            tokens[job, step] = token
            if step == "screen":
                screened[event.key] += 1
            elif step == "report":
                reports.append((event.key, value))
            else:
                steps[event.key].append((step, value))
    executions = [(job, *status.split(":")) for job, _, status in workers.records()]
    # Earlier tokens belong to attempts that were lost before they could record the step.
    again = sum(int(token) >= tokens.get((job, step), 1 << 63) for job, step, token in executions)
    again -= len(tokens)
    wrong_results = []
    for order, handle in shop.runs.items():
        job = await handle.info()
        if (job["result"] or job["state"]) != order.fate:
            wrong_results.append(order.id)
    wrong = [order.id for order in shop.runs if steps[order.id] != _expected_steps(order)]
    return [
        Check("each run has the right result", not wrong_results, _some(wrong_results)),
        Check("each effect applied once, in order", not wrong, _some(wrong)),
        Check("no recorded step ran again", not again,
              f"{len(tokens):,} recorded, {len(executions) - len(tokens):,} more were interrupted"),
        Check("runs in flight took the new step once",
              {*screened.values(), *(screened[each.id] for each in shop.upgraded)} == {1},
              f"{len(shop.upgraded):,} waited during the deploy"),
        *await _check_calls(client, reports),
    ]  # fmt: skip


async def _check_calls(client: TrioClient, reports: list[tuple[str | None, str]]) -> list[Check]:
    """Compare the hook's effects with the outcomes that the runs saw."""
    committed = Counter[str | None]()
    async for page in client.every_event(pattern=GIFTS):
        committed.update(event.key for event in page.events)
    returned = Counter(order for order, outcome in reports if outcome == GIVEN)
    outcomes = Counter(outcome for _, outcome in reports)
    return [
        Check(
            "a call committed once if it returned, and never if it raised",
            committed == returned,
            f"{committed.total():,} committed, {returned.total():,} returned",
        ),
        Check(
            "calls ended in every planned way",
            outcomes.keys() == CALL_OUTCOMES,
            ", ".join(f"{count:,} {outcome}" for outcome, count in outcomes.most_common()),
        ),
    ]


def _some(wrong: list[str]) -> str:
    return f"{len(wrong)} wrong" + (f", like orders {wrong[:5]}" if wrong else "")


def main(
    orders: Annotated[int, typer.Option(min=100, help="Total number of orders.")] = 10_000,
    keep: Annotated[bool, typer.Option(help="Keep the nodes' data and logs.")] = False,
) -> None:
    """Run order flows through faults and a deploy, and check each run's steps and calls."""
    run_proof("three nodes, three workers, two versions", partial(prove, orders), keep=keep)


if __name__ == "__main__":
    typer.run(main)
