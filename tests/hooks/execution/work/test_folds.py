"""What depends on completions stays right while one key holds the floor, and they are folded."""

import pytest
import trio
from trio.testing import MockClock

from hooks.attempts.attempt import Attempt
from hooks.configuration.definition import HandlerType
from hooks.control.waiters import Waiters
from hooks.execution.service import HookService
from hooks.limits import HookLimits
from pubsub.consumer_groups import sleeping
from pubsub.group_state import first_failures, inheritance
from tests.harness.waiting import until
from tests.hooks.fake_cluster import FakePort
from tests.hooks.fleet import running_fleet
from tests.hooks.webhooks.served_webhook import MachineCluster, Receiver
from tests.hooks.webhooks.stored_webhook import GROUP, arguments
from tests.hooks.workers.teams import Teams, simulated
from tremula import Snooze, hook
from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.outcomes import Failed, Outcome


async def fails_once(context: HookContext) -> None:
    if context.key == "stuck" or context.attempt == 1:
        raise ValueError("not yet")


@pytest.mark.slow
async def test_first_failures_are_forgotten_above_the_floor(autojump_clock: MockClock) -> None:
    """The partition of the waiting key has no other events. That key keeps its row."""
    async with running_fleet(completed_ahead_max=8) as fleet:
        cluster = fleet.cluster
        cluster._operations[first_failures.OPERATION] = first_failures.record
        fleet.add_handler("h", fails_once, retry_for="1h", partitions=2)
        (node,) = await fleet.start("a")
        await until(lambda: node.service.works[0].partitions)
        node.service.works[0].outcomes.retry_times.recorded_age_ms = lambda revision: None
        partition_of = fleet.handlers[0].partition_of
        other = next(key for key in "abcdef" if partition_of(key) != partition_of("stuck"))
        stuck = cluster.put("stuck")
        for _ in range(40):
            cluster.put(other)
            await trio.sleep(1)
        rows = cluster.connection.execute("SELECT revision FROM first_failures").fetchall()
        assert (stuck,) in rows
        assert len(rows) < 16


class PickyReceiver(Receiver):
    is_picky = True

    async def execute(self, attempt: Attempt) -> Outcome:
        if self.is_picky and attempt.delivery.order_key == "stuck":
            return Failed("not yet")
        return await super().execute(attempt)


@pytest.mark.slow
async def test_a_webhook_restarts_after_a_fold(autojump_clock: MockClock) -> None:
    """It sends only the waiting event, and then sleeps and wakes as before."""
    cluster, receiver = MachineCluster(), PickyReceiver()
    cluster.members = [("a", "")]
    cluster.do("webhook.add", *arguments(partitions=1))
    limits, runners = HookLimits(completed_ahead_max=8), {HandlerType.WEBHOOK: receiver}

    async def start(boot_id: str) -> HookService:
        port = FakePort(cluster, "a")
        service = HookService(
            port, [], runners, boot_id=boot_id, limits=limits, sends_webhooks=True
        )
        await nursery.start(service.run)
        return service

    def is_awake() -> bool:
        status = sleeping.status(cluster.connection, GROUP)
        return status is not None and status.is_awake

    async with trio.open_nursery() as nursery:
        first = await start("1")
        stuck, *others = [cluster.do("publish", "orders.new", k, b"") for k in ("stuck", *"k" * 30)]
        await until(lambda: receiver.revisions == others)
        await first.stop()
        assert stuck in inheritance.inherited(cluster.connection, GROUP).waiting
        assert is_awake()
        receiver.is_picky = False
        await start("2")
        await trio.sleep(30)
        assert not is_awake()
        later = cluster.do("publish", "orders.new", "k", b"")
        await until(lambda: later in receiver.revisions)
        assert receiver.revisions == [*others, stuck, later]
        nursery.cancel_scope.cancel()


async def test_a_waiter_wakes_if_its_completion_is_folded_at_once(
    autojump_clock: MockClock,
) -> None:
    """The event is then neither below the floor nor among the completions."""

    async def body(context: HookContext) -> None:
        if context.key == "stuck":
            await trio.sleep_forever()

    async with running_fleet(completed_ahead_max=8) as fleet:
        fleet.add_handler("h", body, partitions=1)
        (node,) = await fleet.start("a")
        await until(lambda: node.service.works[0].partitions)
        waiters = Waiters(node.port)
        revisions = [fleet.cluster.put(key) for key in ("stuck", *"k" * 30)]
        woken = []

        async def wait(revision: int) -> None:
            await waiters.wait("hook.h", 0, revision)
            woken.append(revision)

        for revision in revisions:
            fleet.nursery.start_soon(wait, revision)
        await trio.sleep(3)
        fleet.nursery.start_soon(waiters.run)  # it has missed the completions
        fleet.cluster.put("k")
        await trio.sleep(1)
        assert sorted(woken) == revisions[1:]


@hook("shop.orders", partitions=1)
async def first(context: HookContext) -> None:
    if context.key == "stuck":
        raise Snooze("1h")


@hook("shop.orders", partitions=1, after=["first"], execution_mode="job")
async def in_jobs(context: HookContext) -> None:
    """Do nothing."""


@pytest.mark.slow
def test_lag_and_waits_know_the_folds(monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes a hook in job mode, whose key waits for the other hook."""
    monkeypatch.setattr("hooks.execution.work.folding.COMPLETIONS_MAX", 16)

    async def scenario(teams: Teams) -> None:
        _, folded, *_ = [await teams.order(key) for key in ("stuck", *"abcdefghijkl")]
        await teams.cluster.sleep(3)
        for name in ("first", "in_jobs"):
            info = await teams.admin.hooks.info(name)
            assert (info["lag"], info["completed"]) == (1, 12)
            assert (await teams.outcome(folded, name)).startswith("done")

    simulated(hooks=[first, in_jobs])(scenario)()
