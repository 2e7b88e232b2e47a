"""Tests for the queries and triggers behind `cluster hook`, on a fake cluster."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.control import queries as control_queries
from hooks.control.counts import counts_of
from hooks.control.long_waits import FAILURES_MIN, failing_events
from tests.harness.waiting import until
from tests.hooks.fleet import returns_immediately, running_fleet
from tremula.runtime.api.context import HookContext
from tremula.values.rejection import Rejection


async def test_a_trigger_runs_once_per_cluster_and_matching_handler(clock: MockClock) -> None:
    """A trigger is a separate, marked event. Handlers see the imitated topic, and are retried."""
    contexts: list[HookContext] = []

    async def notes(context: HookContext) -> None:
        contexts.append(context)
        if context.attempt == 1:
            raise ValueError("once more")

    async with running_fleet() as fleet:
        fleet.add_handler("writes", notes)
        fleet.add_handler("elections", returns_immediately, pattern="hooks.cluster.*")
        fleet.add_handler("everything", returns_immediately, pattern="hooks.>")
        nodes = await fleet.start("a", "b")
        await until(lambda: all(n.service.works[0].partitions for n in nodes))
        result = await control_queries.trigger(
            nodes[0].service, "hooks.kv.write_committed", {"key": "k", "value": "v"}, key="k"
        )
        assert result == {
            "revision": 1,
            "topic": "hooks.kv.write_committed",
            "handlers": ["everything", "writes"],
        }
        await fleet.until_done("writes")
        await fleet.until_done("everything")
        assert sorted((run.handler, run.attempt) for run in fleet.begun) == [
            ("everything", 1),
            ("writes", 1),
            ("writes", 2),
        ]
        context = contexts[-1]
        assert context.triggered
        assert (context.topic, context.key) == ("hooks.kv.write_committed", "k")
        assert context.payload() == {"key": "k", "value": "v"}
        assert context.event.topic == "hooks.hook.triggered"


@pytest.mark.parametrize(
    ("topic", "payload", "code"),
    [
        ("hooks.kv.write_commited", {}, "unknown_topic"),
        ("hooks.kv.*", {}, "malformed"),
        ("orders.created", {}, "no_handler"),
        ("hooks.kv.write_committed", {"a": object()}, "malformed"),
        ("hooks.kv.write_committed", {"a": "x" * 1_100_000}, "malformed"),
        pytest.param("orders.created", bytes(1_100_000), "malformed", id="too many bytes"),
        pytest.param(
            "hooks.kv.write_committed", b"[%b1]" % (b"1," * 30_000), "malformed", id="many values"
        ),
    ],
)
async def test_a_trigger_that_would_do_nothing_is_refused(
    topic: str, payload: object, code: str, clock: MockClock
) -> None:
    """An invalid topic, an invalid payload or a topic without handlers creates no event."""
    async with running_fleet() as fleet:
        fleet.add_handler("writes", returns_immediately)
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        refused = await control_queries.trigger(a.service, topic, payload)
        assert isinstance(refused, Rejection)
        assert refused.code == code
        assert fleet.cluster.revision == 0


async def test_an_event_that_keeps_a_breaker_open_is_reported(clock: MockClock) -> None:
    """Its attempt number stands still. The remedy lets the rest of its key run."""

    async def fails_first(context: HookContext) -> None:
        if context.revision == 1:
            raise ValueError("bad event")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails_first, breaker_failures=1, breaker_open="100ms")
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        fleet.cluster.put("k")
        good = fleet.cluster.put("k")
        await until(lambda: len(fleet.begun) > FAILURES_MIN)
        (found,) = failing_events(a.service)
        assert found.remedy.endswith("cluster group skip hook.h 1")
        await a.port.submit("group.skip", ["hook.h", 1])
        await fleet.until_done("h")
        assert fleet.begun[-1].revision == good


async def test_a_repeatedly_failing_handler_is_reported(clock: MockClock) -> None:
    """Apart from its lag, a blocked handler would look healthy."""
    broken = True

    async def fails(context: HookContext) -> None:
        if broken:
            raise ValueError("no such file")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, on_failure="block")
        (a,) = await fleet.start("a")
        await until(lambda: a.service.works[0].partitions)
        fleet.cluster.put("k")
        assert list(failing_events(a.service)) == []
        await until(lambda: len(fleet.begun) > FAILURES_MIN)
        (found,) = failing_events(a.service)
        assert (found.handler, found.revision) == ("h", 1)
        assert found.failures >= FAILURES_MIN
        assert str(found.error).startswith("ValueError: no such file")
        broken = False
        await fleet.until_done("h")
        assert list(failing_events(a.service)) == []


async def test_any_node_reports_the_status_of_every_handler(clock: MockClock) -> None:
    """Cluster-wide counters are the same on every node, and per-node counters are under `local`."""

    async def fails_on_2(context: HookContext) -> None:
        if context.revision == 2:
            raise ValueError("two")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails_on_2, max_attempts=2)
        fleet.add_handler("off", returns_immediately, enabled=False)
        fleet.cluster.do("group.define", "hook.elsewhere", "orders.*", 16, "latest", 0)
        fleet.cluster.do("group.define", "not-a-hook", "orders.*", 16, "latest", 0)
        a, b = await fleet.start("a", "b")
        for number in range(20):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        await trio.sleep(6)
        counted = {"h": counts_of(fleet.cluster.connection, "h", lambda group: 3, lambda group: 0)}
        rows = {row["handler"]: row for row in control_queries.list_handlers(a.service, counted)}
        assert sorted(rows) == ["elsewhere", "h", "off"]
        assert (rows["h"]["members"], rows["h"]["partitions_here"], rows["h"]["lag"]) == (2, 8, 3)
        assert (rows["h"]["completed"], rows["h"]["dead_letters"]) == (19, 1)
        assert (rows["off"]["state"], rows["off"]["enabled"]) == ("disabled", False)
        assert not rows["elsewhere"]["defined_here"]

        locals_: list[dict[str, Any]] = []
        for node in (a, b):
            metrics = control_queries.handler_metrics(node.service, "h", {})
            assert not isinstance(metrics, Rejection)
            locals_ += [row["local"] for row in metrics]
        assert sum(local["completed"] for local in locals_) == 19
        assert sum(local["dead_letters"] for local in locals_) == 1
        assert sum(local["attempts"] for local in locals_) == 21
        assert sum(count for local in locals_ for _, count in local["durations"]) == 21

        info = control_queries.handler_info(b.service, "h", {})
        assert isinstance(info, dict)
        assert [letter["revision"] for letter in info["dead_letters"]] == [2]
        assert info["definition"]["retry_count"] == 1
        assert len(info["partitions"]) == 16

        unknown = control_queries.handler_info(b.service, "elsewere", {})
        assert isinstance(unknown, Rejection)
        assert 'did you mean "elsewhere"' in unknown.detail
