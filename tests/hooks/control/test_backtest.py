"""Tests for backtesting a handler on past events: routing, filters and dry runs."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.control import backtest
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, Node, returns_immediately, running_fleet
from tremula import effects
from tremula.runtime.api.context import DRY_RUN_TOKEN, HookContext
from tremula.values.rejection import Rejection


async def run_backtest(
    node: Node, name: str, first: int = 1, last: int | None = None, **options: Any
) -> dict[str, Any]:
    """Run a backtest that must not be rejected, and return its result."""
    result = await backtest.run_backtest(node.service, name, first, last, options)
    assert isinstance(result, dict), result
    return result


async def start_node(fleet: Fleet) -> Node:
    """Start a node and let its handlers catch up."""
    (node,) = await fleet.start("a")
    await trio.sleep(2)
    return node


async def test_routing_and_conditions_are_counted_over_history(clock: MockClock) -> None:
    """Matches, mismatches by reason, and errors are counted, and no handler runs."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, filter='event.key != "a" || data.nothing')
        node = await start_node(fleet)
        for key in ("a", "b", "c"):
            fleet.cluster.put(key)
        fleet.cluster.do("publish", "orders.created", None, b"{}", None, None)
        await until(lambda: len(fleet.ended) == 2)
        last = fleet.cluster.revision
        found = await run_backtest(node, "h")
        assert (found["examined"], found["next_revision"]) == (last, None)
        assert found["counts"]["match"] == 2
        assert [match["key"] for match in found["matches"]] == ["b", "c"]
        assert found["counts"]["error"] == 1
        assert "cannot be evaluated" in found["errors"][0]["error"]
        assert found["counts"]["pattern"] == last - 3
        assert len(fleet.ended) == 2


async def test_replayed_events_are_counted_and_skipped(clock: MockClock) -> None:
    """The original is tested at its own revision. Other handlers see an ordinary replay event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("watcher", returns_immediately, pattern="hooks.group.>")
        node = await start_node(fleet)
        for key in ("a", "b"):
            fleet.cluster.put(key)
        await fleet.until_done("h")
        replay = fleet.cluster.do("replay.start", "hook.h", 1, 2)
        fleet.cluster.do("replay.step", replay, 10)
        await fleet.until_done("h")
        found = {name: await run_backtest(node, name, 1, 4) for name in ("h", "watcher")}
        counted = {
            name: (each["counts"]["match"], each["replayed"]) for name, each in found.items()
        }
        assert counted == {"h": (2, 2), "watcher": (2, 0)}
        assert [match["revision"] for match in found["watcher"]["matches"]] == [3, 4]
        assert [each["examined"] for each in found.values()] == [4, 4]


async def test_a_long_history_is_paginated(clock: MockClock) -> None:
    """Each result says where to continue, and the pages together cover every event once."""
    async with running_fleet(backtest_events_max=10) as fleet:
        fleet.add_handler("h", returns_immediately)
        node = await start_node(fleet)
        for number in range(25):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        following: int | None = 1
        parts = []
        while following is not None:
            parts.append(await run_backtest(node, "h", following, 25))
            following = parts[-1]["next_revision"]
        assert [part["examined"] for part in parts] == [10, 10, 5]
        assert sum(part["counts"]["match"] for part in parts) == 25


async def test_the_loop_is_free_between_two_slices(clock: MockClock) -> None:
    """Other tasks run while a long history is scanned."""
    async with running_fleet(backtest_slice_ms=0) as fleet:
        fleet.add_handler("h", returns_immediately)
        node = await start_node(fleet)
        for number in range(50):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        turns = 0

        async def count() -> None:
            nonlocal turns
            while True:
                turns += 1
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(count)
            await run_backtest(node, "h", 1, 50)
            nursery.cancel_scope.cancel()
        assert turns >= 40


async def test_a_dry_run_shows_effects_and_commits_none(clock: MockClock) -> None:
    """Attempts get a fencing token that no owner has, and failures are reported with their
    error."""
    tokens: list[int] = []

    async def notes(context: HookContext) -> list[effects.Effect]:
        tokens.append(context.fencing_token)
        assert context.dry_run
        if context.key == "bad":
            raise ValueError("not this one")
        return [effects.put(f"seen/{context.key}", b"1")]

    async with running_fleet() as fleet:
        fleet.add_handler(
            "h", notes, max_attempts=1, pattern="hooks.kv.write_committed", start="latest"
        )
        fleet.cluster.put("good")
        fleet.cluster.put("bad")
        node = await start_node(fleet)
        before = fleet.cluster.revision
        found = await run_backtest(node, "h", 1, 2, run=True)
        assert [run["outcome"] for run in found["runs"]] == ["done", "error"]
        assert found["runs"][0]["effects"] == [["put", ["seen/good", b"1", None, None]]]
        assert "not this one" in found["runs"][1]["error"]
        assert tokens == [DRY_RUN_TOKEN] * 2
        await trio.sleep(2)
        assert fleet.cluster.value("seen/good") is None
        assert fleet.cluster.revision == before
        assert fleet.cluster.dead_letters("h") == []


async def test_another_policy_can_be_tested_before_it_is_active(clock: MockClock) -> None:
    """The registered handler is unaffected."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        node = await start_node(fleet)
        for key in ("a", "b"):
            fleet.cluster.put(key)
        await fleet.until_done("h")
        found = await run_backtest(node, "h", policy={"filter": 'event.key == "a"'})
        assert found["counts"]["match"] == 1
        assert (await run_backtest(node, "h"))["counts"]["match"] == 2
        fresh = {"name": "new", "type": "in_process", "pattern": "hooks.kv.*"}
        assert (await run_backtest(node, "new", policy=fresh))["counts"]["match"] == 2


@pytest.mark.parametrize(
    ("name", "asked", "code"),
    [
        ("adit", {}, "unknown_handler"),
        ("audit", {"runs": True}, "malformed"),
        ("audit", {"policy": {"rate_limit": "often"}}, "malformed"),
        ("audit", {"policy": 7}, "malformed"),
        ("audit", {"policy": {"filter": 7}}, "malformed"),
        ("audit", {"policy": {"pattern": "a..b"}}, "malformed"),
        ("audit", {"policy": {"partitions": "many"}}, "malformed"),
        ("audit", {"policy": {"timeout_ms": 10**9}, "run": True}, "malformed"),
        ("new", {"policy": {"pattern": ">"}}, "malformed"),
        (
            "new",
            {"policy": {"type": "in_process", "pattern": ">", "name": "new"}, "run": 1},
            "no_code",
        ),
        # The node's code is of another type. Running an empty command would crash the node.
        (
            "audit",
            {"policy": {"type": "shell", "pattern": ">", "name": "audit"}, "run": True},
            "no_code",
        ),
        ("audit", {"policy": {"name": "other"}, "run": True}, "malformed"),
        ("audit", {"policy": {"name": 7}, "run": True}, "malformed"),
    ],
)
async def test_an_invalid_backtest_is_refused(
    name: str, asked: dict[str, Any], code: str, clock: MockClock
) -> None:
    """The request is rejected with an error code before any event is read."""
    async with running_fleet() as fleet:
        fleet.add_handler("audit", returns_immediately)
        node = await start_node(fleet)
        refused = await backtest.run_backtest(node.service, name, 1, None, asked)
        assert isinstance(refused, Rejection)
        assert refused.code == code
