"""Every node can say why the keys of a handler wait long."""

import pytest
import trio
from trio.testing import MockClock

from cluster.features.support.diagnosis import result_findings
from hooks.control.in_flight import in_flight_state
from hooks.control.queries import list_handlers
from hooks.execution.work.long_waits import STALLED, summarize
from hooks.limits import SNOOZED_EVENT_BYTES
from hooks.replicated import long_waits
from tests.harness.waiting import until
from tests.hooks.execution.single_partition import one_partition, read
from tests.hooks.execution.small_buffers import SMALL
from tests.hooks.fleet import running_fleet
from tests.hooks.workbench import write_event
from tests.hooks.workers.teams import PACK, SHOP, Teams, hang, simulated
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.api.exceptions import Snooze
from tremula.runtime.calls.outcomes import Failed


@pytest.mark.parametrize("keys", [1, 40], ids=["one key", "many keys"])
async def test_a_stall_is_reported_while_it_lasts(keys: int, clock: MockClock) -> None:
    """It is a problem of the handler, and the reason why an event is unread."""
    is_ready = trio.Event()

    async def body(context: HookContext) -> None:
        if not is_ready.is_set():
            raise Snooze("10s")

    limits = {"handler_events_max": 16, "partition_events_max": 4, "read_events_max": 8}
    limits["buffered_bytes_max"] = 16 * SNOOZED_EVENT_BYTES
    async with running_fleet(**limits) as fleet:
        fleet.add_handler("h", body)
        (node,) = await fleet.start("a")
        for number in range(200):
            fleet.cluster.put(f"k{number % keys}")
        unread = to_delivery(write_event(fleet.cluster.put("k0"), "k0"))
        await until(lambda: node.service.problems == {"h": STALLED})
        state = in_flight_state(node.service.works[0], unread, 0)
        assert state is not None
        assert state.because == STALLED
        is_ready.set()
        await fleet.until_done("h")
        await until(lambda: not node.service.problems)


async def misbehaves(context: HookContext) -> None:
    kind = str(context.key).partition("/")[0]
    if kind == "retry":
        raise ValueError("down")
    if kind == "snooze":
        raise Snooze("1h")
    await trio.sleep(1 if kind == "backlog" else 20)


@pytest.mark.slow
async def test_each_node_lists_the_reasons_of_all(autojump_clock: MockClock) -> None:
    """They are warnings without key names, and cost no log entries while they stay the same."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", misbehaves, on_failure="block", timeout="30s")
        nodes = await fleet.start("a", "b")
        await until(lambda: all(node.service.works[0].partitions for node in nodes))
        await trio.sleep(1)
        keys = [f"retry/{number}" for number in range(8)] + ["snooze/", "attempt/"]
        first, *_ = [fleet.cluster.put(key) for key in keys + ["backlog/"] * 20]
        await trio.sleep(17)
        for node in nodes:
            (row,) = list_handlers(node.service, {})
            counts = {each["reason"]: each["keys"] for each in row["long_waits"]}
            assert counts == {"stuck": 8, "snooze": 1, "attempt": 1, "backlog": 1}
            assert row["problem"] is None
            assert "/" not in str(row["long_waits"])
            finding = next(result_findings(row))
            assert finding.level == "warning"
            assert f"cluster hook explain {first}" in str(finding.remedy)
        await trio.sleep(10)
        fleet.cluster.submitted.clear()
        await trio.sleep(65)
        assert long_waits.OPERATION not in str(fleet.cluster.submitted)
        assert "backlog" not in str(long_waits.of_group(fleet.cluster.connection, "hook.h"))


async def test_the_limit_that_stops_the_reader_is_named(autojump_clock: MockClock) -> None:
    """It is also the reason why an event is unread."""
    async with running_fleet(partition_events_max=4) as fleet:
        fleet.add_handler("h", misbehaves, on_failure="block", order_by="handler")
        (node,) = await fleet.start("a")
        revisions = [fleet.cluster.put("retry/") for _ in range(10)]
        await trio.sleep(16)
        (row,) = list_handlers(node.service, {})
        assert [each["reason"] for each in row["long_waits"]] == ["stuck", "partition_events_max"]
        unread = to_delivery(write_event(revisions[-1], "retry/"))
        assert "partition_events_max" in str(in_flight_state(node.service.works[0], unread, 0))


@pytest.mark.slow
async def test_an_outage_is_named(autojump_clock: MockClock) -> None:
    """The keys that keep retrying are counted separately."""
    async with running_fleet(**SMALL) as fleet:
        fleet.add_handler("h", misbehaves, retry_for="1h")
        (node,) = await fleet.start("a")
        for number in range(40):
            fleet.cluster.put(f"retry/{number}")
        await trio.sleep(16)
        (row,) = list_handlers(node.service, {})
        counts = {each["reason"]: each["keys"] for each in row["long_waits"]}
        assert counts["outage"] > counts["retry"] >= 8


def test_a_wait_for_a_shutdown_is_named_at_once() -> None:
    """Its event is not old yet."""
    work = one_partition()
    read(work, (1, "k"))
    assert work.take(0)
    assert summarize(work, 0, 0, awaits_shutdown=False) == []
    assert summarize(work, 0, 0, awaits_shutdown=True) == [("shutdown", 1, 1, None)]


@pytest.mark.slow
@simulated()
async def test_an_unread_event_keeps_the_text_that_scripts_match(teams: Teams) -> None:
    """The limit is appended to it."""
    ordered = PACK | {"order_by": "handler", "partitions": 1}
    await teams.start(await teams.token("shop", *SHOP), ordered, handle=hang)
    first, count = await teams.admin.publish_batch([["shop.orders", "k", b""]] * 200)
    await teams.cluster.sleep(1)
    (row,) = (await teams.admin.hooks.explain(first + count - 1))["handlers"]
    assert (row["stage"], row["attempt"]) == ("unread", None)
    assert row["because"].startswith(f"node {row['node']} has not reached it yet: waiting events")


@pytest.mark.slow
@simulated()
async def test_a_new_worker_reports_old_events_at_once(teams: Teams) -> None:
    """Their wait does not begin again, and a recent event is not counted."""

    async def fail(*_: object) -> Failed:
        return Failed("down")

    token, blocking = await teams.token("shop", *SHOP), PACK | {"retry_for": "1h"}
    worker = await teams.start(token, blocking, handle=fail)
    await teams.order("old")
    await teams.cluster.sleep(11)
    await teams.order("recent")
    await teams.drain(worker)
    await teams.start(token, blocking, handle=fail)
    await teams.cluster.sleep(2)
    (row,) = await teams.admin.hooks.list()
    assert [(each["reason"], each["keys"]) for each in row["long_waits"]] == [("retry", 1)]
