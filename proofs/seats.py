"""Callers reserve, pay for and abandon the seats of examples/box_office.

Its hooks run in two workers with a narrow token. In turn, a worker is killed, the leader is
killed, and the code is deployed or rolled back. Holds are so short that payments race with their
timers. The log of the keys must agree with every result that a caller saw.
"""

from __future__ import annotations

import json
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Annotated, Any, Final

import trio
import typer

from proofs.reporting.bars import Bar, Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import (
    CallExpired,
    ClientOptions,
    Decline,
    NoLeader,
    OutcomeUnknown,
    TrioClient,
    Unreachable,
    open_trio_client,
    unpack,
)
from tremula.events.event import WriteData

CODE: Final = (ROOT / "examples/box_office/seats.py").read_text()
NEWER_CODE: Final = CODE + '\n@seats.hook("seats.view")\ndef view(context): ...\n'
GRANTS: Final = ["handlers.manage:seats", "topics.read:seats.*"] + [
    f"keys.{action}:{prefix}"
    for action in ("read", "write")
    for prefix in ("bookings#", "tickets/", "interest/")
]
CALLERS_PER_SEAT: Final = 20
SEATS_PER_ROW: Final = 25
IN_FLIGHT: Final = 200
HOLD_S: Final = 2
PAYING: Final = 0.25  # the share of holders who try to pay, half of them too late
CALL_TIMEOUT: Final = "5s"  # shorter than a failover, so that some calls expire


class _Callers:
    """The guests, each of whom wants one seat, and the outcomes of their calls."""

    def __init__(self, client: TrioClient, count: int) -> None:
        self.holds: Counter[tuple[str, str]] = Counter()  # seat and guest
        self.tickets: list[tuple[str, Any]] = []  # with their seats
        self.outcomes: Counter[str] = Counter()
        self._client = client
        self._seats = count // CALLERS_PER_SEAT
        self._numbers = iter(range(count))

    async def run(self, bar: Bar) -> None:
        for number in self._numbers:
            bar.update(number)
            with suppress(Decline, CallExpired):
                await self._visit(f"guest-{number}", Random(number))

    async def _visit(self, guest: str, random: Random) -> None:
        seat = "{}-{}".format(*divmod(random.randrange(self._seats), SEATS_PER_ROW))
        await self._call("seats.reserve", seat, guest)
        self.holds[seat, guest] += 1
        if random.random() < PAYING:
            await trio.sleep(random.uniform(0, 2 * HOLD_S))
            self.tickets.append((seat, await self._call("seats.pay", seat, guest)))

    async def _call(self, topic: str, seat: str, guest: str) -> Any:
        """Repeat a call until its outcome is known."""
        while True:
            try:
                result = await self._client.call(
                    "seats",
                    guest,
                    topic=topic,
                    key=seat,
                    timeout=CALL_TIMEOUT,
                    idempotency_key=f"{topic}-{guest}",
                )
            except (OutcomeUnknown, NoLeader, Unreachable):
                self.outcomes["repeated"] += 1
            except (Decline, CallExpired) as error:
                self.outcomes["declined" if isinstance(error, Decline) else "expired"] += 1
                raise
            else:
                self.outcomes["succeeded"] += 1
                return result


class _Faults:
    """Runs the workers, and disturbs them and the nodes."""

    def __init__(self, cluster: RealCluster, admin: TrioClient, token: str, stack: ExitStack):
        self.counts: Counter[str] = Counter()
        self.is_finished = False
        self._cluster = cluster
        self._admin = admin
        self._token = token
        self._stack = stack
        self._endpoints = [str(cluster.endpoint(each)) for each in cluster.nodes]
        self._workers: list[WorkerProcess] = []
        self._versions = cycle([CODE, NEWER_CODE])

    async def run(self, pause_s: float) -> None:
        faults = {
            "killed workers": self._kill_worker,
            "deploys and rollbacks": self.deploy,
            "killed leaders": self._kill_leader,
        }
        for name, fault in cycle(faults.items()):
            await trio.sleep(pause_s)
            if self.is_finished:
                return
            await fault()
            self.counts[name] += 1

    async def deploy(self) -> None:
        await trio.Path(self._cluster.folder / "seats.py").write_text(next(self._versions))
        old, self._workers = self._workers, [await self._start_worker() for _ in range(2)]
        for worker in old:
            await trio.to_thread.run_sync(worker.stop)

    async def _kill_worker(self) -> None:
        self._workers.pop(0).process.kill()
        self._workers.append(await self._start_worker())

    async def _kill_leader(self) -> None:
        async def find_leader() -> Any:
            return (await self._admin.status())["leader"]

        leader = await until(find_leader)
        await self._cluster.kill(leader)
        await self._cluster.start(leader)

    async def _start_worker(self) -> WorkerProcess:
        self._endpoints.append(self._endpoints.pop(0))  # so that the workers use all nodes
        variables = {"TREMULA_TOKEN": self._token, "SEAT_HOLD": f"{HOLD_S}s"}
        endpoints, folder = ",".join(self._endpoints), self._cluster.folder
        worker = WorkerProcess(endpoints, folder, *SUPERVISED, "seats", **variables)
        self._stack.enter_context(worker)
        await until(lambda: HOOKS_READY in worker.log, lambda: worker.log)
        return worker


class _Audit:
    """Every change of a booking or a ticket, from the event log."""

    def __init__(self) -> None:
        self.holders: dict[str, str] = {}  # by seat
        self.holds: Counter[tuple[str, str]] = Counter()
        self.tickets: dict[str, Any] = {}
        self.double_sales = 0
        self.paid_releases = 0
        self.wrong_prices = 0
        self._sold: Counter[str] = Counter()  # by row

    async def read(self, client: TrioClient) -> None:
        await client.put("end", b"0")
        async with client.subscribe("hooks.kv.*", "earliest") as events:
            async for event in events:
                key = event.key or ""
                is_write = event.topic == "hooks.kv.write_committed"
                if key == "end":
                    return
                if key.startswith("tickets/"):
                    self._sell(
                        key.removeprefix("tickets/"), json.loads(event.data[WriteData.VALUE])
                    )
                elif key.startswith("bookings#records#"):
                    seat = str(unpack(key)[-1])
                    if is_write:
                        self._hold(seat, json.loads(event.data[WriteData.VALUE])["guest"])
                    else:
                        self.paid_releases += seat in self.tickets
                        del self.holders[seat]

    def _hold(self, seat: str, guest: str) -> None:
        self.double_sales += seat in self.holders
        self.holders[seat] = guest
        self.holds[seat, guest] += 1

    def _sell(self, seat: str, ticket: Any) -> None:
        row = seat.partition("-")[0]
        self.double_sales += seat in self.tickets or self.holders.get(seat) != ticket["guest"]
        self.wrong_prices += ticket["cents"] != 2_000 + 100 * self._sold[row]
        self._sold[row] += 1
        self.tickets[seat] = ticket


async def prove(folder: Path, count: int, pause_s: float, bars: Bars) -> Outcome:
    """Run the proof in an empty folder."""
    async with RealCluster(folder) as cluster:
        async with cluster.client() as anonymous:
            token = (await anonymous.tokens.create("admin", ["admin"]))["token"]
        endpoints = [cluster.endpoint(each) for each in cluster.nodes]
        options = ClientOptions(token=token, timeout_ms=90_000)
        async with open_trio_client(endpoints, options=options) as admin:
            of_workers = await admin.tokens.create("workers", GRANTS)
            of_callers = await admin.tokens.create("web", ["topics.call:seats.*"])
            options = ClientOptions(token=of_callers["token"])
            async with open_trio_client(endpoints, options=options) as client:
                with ExitStack() as stack, bars.phase("callers", count) as bar:
                    callers = _Callers(client, count)
                    faults = _Faults(cluster, admin, of_workers["token"], stack)
                    await _sell_seats(callers, faults, pause_s, bar)
                    return await _check(callers, faults, admin)


async def _sell_seats(callers: _Callers, faults: _Faults, pause_s: float, bar: Bar) -> None:
    await faults.deploy()
    async with trio.open_nursery() as background:
        background.start_soon(faults.run, pause_s)
        async with trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT):
                nursery.start_soon(callers.run, bar)
        faults.is_finished = True


async def _check(callers: _Callers, faults: _Faults, admin: TrioClient) -> Outcome:
    async def has_no_timers() -> bool:
        return not (await admin.timers("seats")).timers

    await until(has_no_timers)
    audit = _Audit()
    await audit.read(admin)
    stored = {
        each.key.removeprefix("tickets/"): json.loads(each.value)
        async for each in admin.every_key("tickets/")
    }
    unpaid = audit.holders.keys() - stored.keys()
    dead = await admin.group("hook.seats").dead_letters()
    outcome = Outcome()
    outcome.checks = [
        Check("no seat was held or sold twice", not audit.double_sales, f"{audit.double_sales}"),
        Check("no paid seat expired", not audit.paid_releases, f"{audit.paid_releases}"),
        Check("every abandoned seat became free", not unpaid, f"{len(unpaid)} are still held"),
        Check("each price followed its row", not audit.wrong_prices, f"{audit.wrong_prices} wrong"),
        Check(
            "the holds are those that callers saw",
            audit.holds == callers.holds,
            f"{audit.holds.total():,} committed, {callers.holds.total():,} seen",
        ),
        Check(
            "the tickets are those that callers saw",
            dict(callers.tickets) == stored and len(callers.tickets) == len(stored) > 0,
            f"{len(stored):,} stored, {len(callers.tickets):,} seen",
        ),
        Check("there are no dead letters", not dead, f"{len(dead)}"),
    ]
    outcome.statistics = [
        (title, ", ".join(f"{count:,} {name}" for name, count in counts.items()))
        for title, counts in (("calls", callers.outcomes), ("faults", faults.counts))
    ]
    return outcome


def main(
    callers: Annotated[int, typer.Option("--callers", min=1_000)] = 20_000,
    pause: Annotated[float, typer.Option("--pause", help="Between faults, in seconds.")] = 15,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the data and the logs.")] = False,
) -> None:
    """Sell seats while leaders and workers are killed, and code is deployed and rolled back."""
    title = f"three nodes, two workers and {callers // CALLERS_PER_SEAT:,} seats"
    run_proof(title, lambda folder, bars: prove(folder, callers, pause, bars), keep=keep)


if __name__ == "__main__":
    typer.run(main)
