"""Run the shop for 40 days, with a deploy or an operator's command on most of them.

After each, the model knows which work has lost its function, and compares that with the reports.
It then applies a remedy that the report names, after which nothing may be reported.
"""

from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial, reduce
from itertools import count
from operator import or_
from random import Random
from typing import Any, Final

import pytest
import trio

from cluster.features.support.diagnosis import handler_findings
from hooks.configuration.definition import HandlerType
from hooks.webhooks.sending import WebhookSender
from simulation.testing import Cluster, SimulatedCluster
from tests.simulation.derived.workers import Worker
from tests.simulation.month.application import EXPIRED, KINDS, Receiver, Release, Shop
from tremula import publish
from tremula.client import TrioClient
from tremula.client.api.jobs.work.worker import work
from tremula.errors import JobFailed

DAYS: Final = 40
QUIET_DAYS: Final = 4  # at the end, in which all work must finish
OPERATIONS: Final = (
    "rename", "move", "rename_undeclared", "move_undeclared", "remove", "roll_back",
    "rename_hook_and_forget", "disable_hook", "pause_queue", "cancel_dead_run", "retry_dead_run",
    "purge_dead_run", "skip_call", "edit_schedule", "pause_schedule", "change_url",
    "toggle_webhook",
)  # fmt: skip
# These tables are limited by counts that a month does not reach, or by time that is not skipped.
CAPPED: Final = {
    "event_batches", "group_changes", "deliveries", "sessions", "session_owners", "session_results",
    "session_messages",
    "group_former_names", "job_renames",  # a row for each rename
}  # fmt: skip
SETTLE_S: Final = 3  # for a deploy or a command to take effect
POSTPONED_S: Final = 5  # until a job without a function is tried again
SCHEDULE: Final = "report"
JITTER: Final = "12h"


def run(
    seed: int, operations: Sequence[str] = OPERATIONS, days: int = DAYS, kind: Any = None
) -> None:
    """Run one seed, with these methods of `Model` or of its subclass `kind`."""
    simulated = SimulatedCluster(seed, nodes=1)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await (kind or Model)(cluster, client, Random(seed)).play(operations, days)

    try:
        simulated.run(scenario, loop="trio", within_s=3_000)
    except Exception:
        print(*simulated.story(), sep="\n")
        raise


class Model:
    """The shop's customers, developers and operator."""

    def __init__(self, cluster: Cluster, client: TrioClient, random: Random) -> None:
        self._cluster = cluster
        self._client = client
        self._random = random
        self._shop = Shop()
        self._receiver = Receiver()
        self._release = self._previous = Release()
        self._numbers = count(1)
        self._stop = trio.Event()  # of the job workers
        self._programs: list[str] = []
        self._hook_worker: Worker | None = None
        self._orders: dict[str, Any] = {}  # the handles of those that have not ended
        self._unmailed: set[str] = set()  # the orders whose mail an operator may have cancelled
        self._cancelled: dict[str, int] = {}  # orders, with their charges at that time
        self._webhook = self._cron = ""

    async def play(self, operations: Sequence[str], days: int) -> None:
        await self._begin()
        began_s, rows = self._cluster.now, []
        pending: list[str] = []
        for day in range(days):
            await self._deliver()
            await self._remove_former_names()
            if day < days - QUIET_DAYS:
                pending = pending or self._random.sample(list(operations), len(operations))
                self._cluster._run.record("test", f"day {day}: {pending[-1]}")
                await self._order()
                await getattr(self, pending.pop())()
            await self._check_nothing_is_reported()
            await self._cluster.advance(f"{began_s + (day + 1) * 86_400 - self._cluster.now:.0f}s")
            rows.append(self._count_rows())
        await self._check_end(days)
        if days == DAYS:
            early = reduce(or_, rows[: DAYS // 2])  # the most that each table has had
            grown = {name: count for name, count in rows[-1].items() if count > early[name]}
            assert grown.keys() <= CAPPED, f"the state keeps growing: {grown}"

    async def _begin(self) -> None:
        (machine,) = self._cluster._run.machines.values()
        machine.registry.built_in[HandlerType.WEBHOOK] = WebhookSender(self._receiver)
        machine.node.hooks.reload_soon(machine.node.config.hooks)  # so that it sends webhooks
        created = await self._client.webhooks.create("https://a.example/", EXPIRED, verify=False)
        self._webhook = created["webhook"]
        slot = datetime.fromtimestamp(machine.node.wall_ms() / 1000 - 60, UTC)
        self._cron = f"{slot.minute} {slot.hour} * * *"
        await self._add_schedule(0)
        await self._deploy(self._release)

    # Customers

    async def _order(self) -> str:
        """Start a run, which soon waits for its child, and submit a mail for tomorrow."""
        order_id, release = f"o{next(self._numbers)}", self._release
        self._orders[order_id] = await self._client.start_workflow(
            release.order.address, id=order_id
        )
        await self._client.submit(
            release.mail.queue, release.mail.name, order_id.encode(), delay="1d"
        )
        await self._cluster.sleep(SETTLE_S)
        return order_id

    async def _deliver(self) -> None:
        """Signal yesterday's orders by their ids, which a repeated start must find too."""
        target = self._release.order.address
        for order_id, handle in list(self._orders.items()):
            if order_id not in self._cancelled:
                again = await self._client.start_workflow(target, id=order_id)
                assert again.id == handle.id, f"{order_id} has started twice"
                await (await self._client.find_run(target, order_id)).signal("delivered")
                await self._cluster.sleep(0.5)
                state = (await handle.info())["state"]
                assert state == "completed", f"{order_id} is {state} after its last signal"
            del self._orders[order_id]

    # Deploys

    async def rename(self) -> None:
        kind = self._random.choice(KINDS)
        await self._deploy(self._renamed(kind, name=self._new_name(kind), is_declared=True))

    async def move(self) -> None:
        kind = self._random.choice(["order", "mail"])
        await self._deploy(self._renamed(kind, queue=self._new_name("queue"), is_declared=True))

    async def rename_undeclared(self) -> None:
        kind = self._random.choice(KINDS)
        await self._strand(kind, self._renamed(kind, name=self._new_name(kind)))

    async def move_undeclared(self) -> None:
        kind = self._random.choice(["order", "mail"])
        await self._strand(kind, self._renamed(kind, queue=self._new_name("queue")))

    async def remove(self) -> None:
        kind = self._random.choice(KINDS)
        await self._strand(kind, self._release.changed(kind, is_deployed=False))

    async def roll_back(self) -> None:
        """Undo a declared rename after an order under the new name."""
        await self._random.choice([self.rename, self.move])()
        await self._order()
        await self._deploy(self._previous)

    async def rename_hook_and_forget(self) -> None:
        """A call that the successor has inherited outlasts the old name."""
        old = self._release.stock.name
        await self._client.hooks.disable(old)
        order_id = await self._order()
        await self._deploy(self._renamed("stock", name=self._new_name("stock"), is_declared=True))
        await self._client.hooks.forget(old)
        await self._check_reported(self._orders[order_id], self._release.stock.name)
        await self._client.hooks.enable(self._release.stock.name)

    async def _strand(self, kind: str, release: Release) -> None:
        """Deploy code that lacks a function with waiting work. Then follow the report."""
        before, old = self._release, getattr(self._release, kind)
        if kind == "stock":
            await self._stop_hook_worker()
        order_id = await self._order()
        stranded = self._orders[order_id]
        if kind == "mail":
            stranded = await self._client.submit(old.queue, old.name, b"early", delay="2s")
        await self._deploy(release)
        remedy = await self._check_reported(stranded, old.queue or old.name)
        is_replaced = getattr(release, kind).is_deployed
        may_declare = is_replaced and kind != "stock"  # that successor has passed the events
        choice = self._random.choice(["roll back", "give up", *["declare"] * may_declare])
        if choice == "roll back":
            await self._deploy(before)
            if is_replaced and kind == "stock":
                await self._forget(release.stock.name)
        elif choice == "declare":
            assert "renamed_from" in remedy
            await self._deploy(release.changed(kind, renamed_from=old.address))
        else:
            await self._give_up(kind, old, order_id)
            await self._deploy(release if is_replaced else before)
            if kind == "stock":
                await self._orders[order_id].retry()

    async def _give_up(self, kind: str, old: Any, order_id: str) -> None:
        if kind == "stock":
            await self._forget(old.name)
            await self._expect_failure(order_id, "CallExpired")
            return
        queue = self._client.queue(old.queue)
        await queue.cancel(await queue.find(name=old.name), grace="0s")
        if kind == "mail":
            self._unmailed |= {f"o{each}" for each in range(next(self._numbers))}
        else:
            self._cancelled |= {each: self._shop.charges[each] for each in self._orders}

    # Commands

    async def disable_hook(self) -> None:
        name = self._release.stock.name
        await self._client.hooks.disable(name)
        remedy = await self._check_reported(self._orders[await self._order()], name)
        assert remedy == f"cluster hook enable {name}", remedy
        await self._client.hooks.enable(name)

    async def pause_queue(self) -> None:
        """The run is stuck because its child is."""
        await self._client.queue("payments").pause()
        remedy = await self._check_reported(self._orders[await self._order()], "payments")
        assert remedy == "cluster queue resume payments", remedy
        await self._client.queue("payments").resume()

    async def skip_call(self) -> None:
        name = self._release.stock.name
        await self._client.hooks.disable(name)
        order_id = await self._order()
        await self._client.hooks.enable(name, start="latest")
        assert "cluster job cancel" in await self._check_reported(self._orders[order_id], name)
        await self._orders[order_id].cancel()
        self._cancelled[order_id] = 0

    async def cancel_dead_run(self) -> None:
        order_id = await self._dead_order()
        handle = self._orders[order_id]
        await handle.cancel(children=True)
        await self._cluster.advance("13h")
        assert not self._shop.charges[order_id], "the child of a cancelled run has charged"
        await self._client.group(f"job.{handle.queue}").purge([handle.id])
        del self._orders[order_id]
        self._cancelled[order_id] = 0

    async def retry_dead_run(self) -> None:
        order_id = await self._dead_order()
        self._shop.broken.clear()
        await self._orders[order_id].retry()

    async def purge_dead_run(self) -> None:
        order_id = await self._dead_order()
        handle = self._orders.pop(order_id)
        await self._client.group(f"job.{handle.queue}").purge([handle.id])
        self._cancelled[order_id] = 0

    async def edit_schedule(self) -> None:
        """Each day begins within the jitter of a slot."""
        await self._add_schedule(next(self._numbers))

    async def pause_schedule(self) -> None:
        await self._client.schedules.pause(SCHEDULE)
        await self._client.schedules.resume(SCHEDULE)

    async def change_url(self) -> None:
        accepted = await self._overload_receiver()
        url = f"https://{self._new_name('host')}.example/"
        await self._client.webhooks.update(self._webhook, url=url, verify=False)
        await self._expect_delivery(accepted)

    async def toggle_webhook(self) -> None:
        accepted = await self._overload_receiver()
        await self._client.webhooks.disable(self._webhook)
        await self._cluster.sleep(SETTLE_S)
        assert f"enable {self._webhook}" in str(await self._reports()), "a webhook is not reported"
        await self._client.webhooks.enable(self._webhook)
        await self._expect_delivery(accepted)

    # Checks

    async def _reports(self) -> dict[str, str]:
        """Return the warnings of `cluster doctor` about work, with their remedies."""
        client = self._client
        rows = await client.request("doctor.node")
        handlers = handler_findings(await client.hooks.list(), await client.hooks.settings())
        found = [(each["check"], each["level"], each["detail"], each["remedy"]) for each in rows]
        found += [(each.check, each.level, each.detail, each.remedy) for each in handlers]
        return {
            detail: remedy
            for check, level, detail, remedy in found
            if check in ("jobs", "handlers", "schedules") and level != "ok"
            if "replaced by" not in detail  # it only offers to forget a former name
        }

    async def _check_reported(self, handle: Any, subject: str) -> str:
        """Check that `doctor` and the job's own page agree, and return their remedy."""
        await self._cluster.sleep(SETTLE_S)
        reports = await self._reports()
        assert any(subject in each for each in reports), f"{subject} is stuck, but not reported"
        stuck = (await handle.info()).get("stuck")
        assert stuck is not None, f"the page of job {handle.id} does not say that it is stuck"
        assert reports.get(stuck["detail"]) == stuck["remedy"], (stuck, reports)
        return str(stuck["remedy"])

    async def _check_nothing_is_reported(self) -> None:
        await self._cluster.sleep(POSTPONED_S + SETTLE_S)
        reports = await self._reports()
        assert not reports, f"healthy work is reported: {reports}"
        for order_id, handle in self._orders.items():
            job = await handle.info()
            waits = [e for e in (await handle.timeline())["entries"] if e["state"] == "waiting"]
            is_healthy = job["ended_ms"] or [e["kind"] for e in waits] in (["children"], ["wait"])
            assert is_healthy, f"{order_id} is stuck, but not reported: {job['state']}, {waits}"
            assert "stuck" not in job, f"healthy work is reported: {job['stuck']}"

    async def _check_end(self, days: int) -> None:
        for queue in await self._client.queues():
            assert not queue["waiting"] + queue["running"], f"work is unfinished: {queue}"
        started = {each.key for each in self._cluster.events("hooks.group.called")}
        for order_id in map(str, started):
            expected = self._cancelled.get(order_id, 1)
            charges = self._shop.charges[order_id]
            assert charges == expected, f"{order_id} was charged {charges} times, not {expected}"
            assert self._shop.mails[order_id] == 1 or order_id in self._unmailed, order_id
        expired = len(self._cluster.events(EXPIRED))
        assert self._receiver.accepted == expired, f"{self._receiver.accepted} of {expired} arrived"
        reports = len(self._cluster.events("reports"))
        assert days - 1 <= reports <= days, f"the schedule has run {reports} times in {days} days"

    async def _expect_failure(self, order_id: str, error: str) -> None:
        await self._cluster.sleep(SETTLE_S)
        handle = self._orders[order_id]
        state = (await handle.info())["state"]
        assert state == "dead", f"{order_id} is {state}, and has not failed with {error}"
        with pytest.raises(JobFailed, match=error):
            await handle.wait()

    async def _expect_delivery(self, accepted: int) -> None:
        await self._cluster.eventually(
            lambda: self._receiver.accepted > accepted, 60, "the webhook ends its pause"
        )

    def _count_rows(self) -> Counter[str]:
        connection = self._cluster._run.leader().node.machine.connection
        tables = connection.execute(
            "SELECT name FROM sqlite_schema WHERE type = 'table'"
        ).fetchall()
        query = "SELECT count(*) FROM {}"
        return Counter({name: connection.execute(query.format(name)).get for (name,) in tables})

    # Helpers

    def _new_name(self, kind: str) -> str:
        return f"{kind}{next(self._numbers)}"

    def _renamed(self, kind: str, *, is_declared: bool = False, **changes: str) -> Release:
        former = getattr(self._release, kind).address if is_declared else None
        return self._release.changed(kind, renamed_from=former, **changes)

    async def _deploy(self, release: Release) -> None:
        """Stop the workers, and start those of a release."""
        self._previous, self._release = self._release, release
        self._stop.set()
        await self._stop_hook_worker()
        await self._cluster.eventually(
            lambda: not any(map(self._cluster.is_running, self._programs))
        )
        self._stop, self._programs = trio.Event(), []
        if release.stock.is_deployed:
            self._hook_worker = Worker(self._shop.hooks(release))
            self._cluster.spawn(self._new_name("hooks"), self._hook_worker.serve)
        for queue, functions in self._shop.jobs(release).items():
            self._programs.append(self._new_name(queue + "-"))
            self._cluster.spawn(
                self._programs[-1], partial(serve_queue, queue, functions, self._stop)
            )
        await self._cluster.sleep(SETTLE_S)

    async def _stop_hook_worker(self) -> None:
        if self._hook_worker is not None:
            await self._cluster.eventually(self._hook_worker.stop)
        self._hook_worker = None

    async def _remove_former_names(self) -> None:
        for queue in await self._client.queues():
            if queue["workers"]:
                await self._client.request("queue.prune", [queue["queue"]])
            else:
                assert not queue["waiting"], f"jobs were left behind: {queue}"
                await self._client.queue(queue["queue"]).remove()
        for row in await self._client.hooks.list():
            if "renamed_to" in row:
                await self._client.hooks.forget(row["handler"])

    async def _forget(self, name: str) -> None:
        assert f"cluster hook forget {name}" in str(await self._reports())
        await self._client.hooks.forget(name, force=True)

    async def _dead_order(self) -> str:
        self._shop.broken.add(f"o{next(self._numbers) + 1}")
        order_id = await self._order()
        await self._expect_failure(order_id, "the address is missing")
        assert "1 dead letter" in str(await self._reports()), "a dead run is not reported"
        return order_id

    async def _add_schedule(self, version: int) -> None:
        await self._client.schedules.add(
            SCHEDULE, self._cron, publish("reports", version), jitter=JITTER
        )

    async def _overload_receiver(self) -> int:
        """Let the receiver ask for a pause, and return how many events it has accepted."""
        self._receiver.is_overloaded = True
        await self._client.publish(EXPIRED, b"")
        await self._cluster.sleep(SETTLE_S)
        self._receiver.is_overloaded = False
        return self._receiver.accepted


async def serve_queue(
    queue: str, functions: list[Any], stop: trio.Event, client: TrioClient
) -> None:
    """Run a worker for jobs."""
    await work(client, queue, functions, stop, {"concurrency": 4})
