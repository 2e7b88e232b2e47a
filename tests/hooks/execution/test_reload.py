"""Replacing the hook service on a reload without losing or repeating events."""

from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from hooks.replicated import registrations
from tests.harness.waiting import until
from tests.hooks.fleet import (
    Fleet,
    assert_in_order,
    returns_immediately,
    running_fleet,
    takes_10_ms,
)
from tests.hooks.workbench import definition
from tremula.runtime.api.context import HookContext


async def writing(fleet: Fleet, events: int, keys: int = 50, pause: float = 0.002) -> None:
    """Write in a steady stream."""
    for number in range(events):
        fleet.cluster.put(f"k{number % keys}")
        await trio.sleep(pause)


def redefine(fleet: Fleet, name: str, **keys: object) -> None:
    """Change a handler's definition in the configuration file."""
    at = next(n for n, handler in enumerate(fleet.handlers) if handler.name == name)
    fleet.handlers[at] = definition(**{"name": name, "start": "earliest", **keys})


def registered(fleet: Fleet, name: str) -> registrations.Registration:
    return registrations.load(fleet.cluster.connection)[name]


@pytest.mark.slow
async def test_every_event_runs_once_over_reloads_under_load(clock: MockClock) -> None:
    """Repeated reloads on three nodes do not lose, repeat or reorder events."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        fleet.add_handler("g", returns_immediately)
        nodes = await fleet.start("a", "b", "c")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(writing, fleet, 2000)
            for number in range(9):
                await trio.sleep(0.3)
                await nodes[number % 3].reload()
        await fleet.until_done("h")
        await fleet.until_done("g")
        for handler in ("h", "g"):
            assert sorted(fleet.revisions(handler)) == fleet.cluster.written
            assert_in_order(fleet, handler)
        assert len(fleet.begun) == 2 * len(fleet.cluster.written)
        assert {run.boot for run in fleet.ended} == {1, 2, 3, 4}


@pytest.mark.slow
async def test_reload_lets_running_attempts_finish_without_repeating_them(clock: MockClock) -> None:
    """A running attempt finishes in the old service while the new one handles other keys."""
    async with running_fleet() as fleet:

        async def slow_on_one_key(context: HookContext) -> None:
            if context.key == "slow":
                await trio.sleep(4)

        fleet.add_handler("h", slow_on_one_key)
        (a,) = await fleet.start("a")
        fleet.cluster.put("slow")
        await until(lambda: fleet.running)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.reload)
            await until(lambda: a.boots == 2)
            await writing(fleet, 200, keys=200)
            await until(lambda: len(fleet.revisions("h")) >= 150, timeout_s=2)
            assert fleet.running == [("h", "slow")], "still running in the old service"
            assert {run.boot for run in fleet.ended[-50:]} == {2}
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == fleet.cluster.written
        slow = [run for run in fleet.ended if run.key == "slow"]
        assert [run.boot for run in slow] == [1]


async def test_nothing_moves_between_nodes_when_one_reloads(clock: MockClock) -> None:
    """A reloading node keeps its partitions, so other nodes are not rebalanced."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms)
        a, b = await fleet.start("a", "b")
        await until(lambda: len(b.service.works[0].partitions) == 8)
        before = {number: part.token for number, part in b.service.works[0].partitions.items()}
        await a.reload()
        await until(lambda: len(a.service.works[0].partitions) == 8)
        after = {number: part.token for number, part in b.service.works[0].partitions.items()}
        assert after == before
        members = fleet.cluster.describe_group("h")["members"]
        assert [member["member"] for member in members] == ["a/2", "b/1"]


@pytest.mark.slow
async def test_changed_pattern_applies_after_the_reload(clock: MockClock) -> None:
    """A new pattern applies to every event after the reload, and to no earlier event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, pattern="orders.created")
        a, b = await fleet.start("a", "b")
        publish: Callable[[str], int] = lambda topic: int(  # noqa: E731
            fleet.cluster.do("publish", topic, "k", b"", None, None)
        )
        first = publish("orders.created")
        publish("orders.paid")
        await fleet.until_done("h")
        redefine(fleet, "h", pattern="orders.*", version=2)
        await a.reload()
        await until(lambda: b.service.lanes[0].delay)
        second = publish("orders.paid")
        await fleet.until_done("h")
        assert fleet.revisions("h") == [first, second]
        assert registered(fleet, "h").version == 2
        assert fleet.cluster.describe_group("h")["pattern"] == "orders.*"
        assert not registered(fleet, "h").nodes["b"].same, "its own file is out of date"
        await b.reload()
        assert registered(fleet, "h").nodes["b"].same


@pytest.mark.slow
async def test_changed_filter_applies_on_every_node(clock: MockClock) -> None:
    """The active policy is cluster-wide, so a node with an older file leaves the group."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, filter='event.key != "no"')
        a, b = await fleet.start("a", "b")
        fleet.cluster.put("no")
        kept = [fleet.cluster.put("yes")]
        await fleet.until_done("h")
        redefine(fleet, "h", filter='event.key == "no"', version=2)
        await a.reload()
        await until(lambda: b.service.lanes[0].delay)
        kept += [fleet.cluster.put("no")]
        fleet.cluster.put("yes")
        await fleet.until_done("h")
        assert fleet.revisions("h") == kept


async def test_an_older_policy_does_not_come_back_with_a_reload(clock: MockClock) -> None:
    """A node whose file has a lower version keeps its own timeout and reports the difference."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, version=2, timeout="1s")
        a, _ = await fleet.start("a", "b")
        await until(lambda: a.service.works[0].partitions)
        redefine(fleet, "h", version=1, timeout="9s")
        await a.reload()
        assert a.service.works[0].definition.timeout_ms == 9_000
        assert registered(fleet, "h").version == 2
        assert "version 2 is active" in a.service.problems["h"]


async def test_removed_handler_finishes_and_releases_retention(clock: MockClock) -> None:
    """A removed handler finishes its attempt and keeps its position, but does not block
    retention."""
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(2)

        fleet.add_handler("gone", slow)
        fleet.add_handler("stays", returns_immediately)
        (a,) = await fleet.start("a")
        first = fleet.cluster.put("k")
        await until(lambda: ("gone", "k") in fleet.running)
        later = fleet.cluster.put("k")
        fleet.handlers = [handler for handler in fleet.handlers if handler.name == "stays"]
        await a.reload()
        assert fleet.revisions("gone") == [first]
        assert registered(fleet, "gone").removed
        assert fleet.cluster.describe_group("gone")["members"] == []
        await until(lambda: fleet.revisions("stays") == [first, later])
        fleet.add_handler("gone", returns_immediately)
        await a.reload()
        await fleet.until_done("gone")
        assert fleet.revisions("gone") == [first, later]


async def test_added_handler_starts_at_its_configured_position(clock: MockClock) -> None:
    """A new handler sees events from before the reload only if it starts at the earliest event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        before = fleet.cluster.put("k")
        await fleet.until_done("h")
        fleet.add_handler("new", returns_immediately, start="latest")
        fleet.add_handler("all", returns_immediately, start="earliest")
        await a.reload()
        after = fleet.cluster.put("k")
        for handler in ("new", "all", "h"):
            await fleet.until_done(handler)
        assert fleet.revisions("new") == [after]
        assert fleet.revisions("all") == fleet.revisions("h") == [before, after]


async def test_a_scope_that_changes_moves_the_handler_to_other_groups(clock: MockClock) -> None:
    """After a change from cluster to node scope, every node has a group of its own."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        a, b = await fleet.start("a", "b")
        first = fleet.cluster.put("k")
        await fleet.until_done("h")
        redefine(fleet, "h", scope="node", start="latest", version=2)
        await a.reload()
        await b.reload()

        def is_everywhere() -> bool:
            return all(
                lane.placement.group.endswith(f"@{node.name}") and lane.work.partitions
                for node in (a, b)
                for lane in node.service.lanes
            )

        await until(is_everywhere)
        second = fleet.cluster.put("k")
        await until(lambda: len(fleet.ended) == 3)
        assert fleet.revisions("h") == [first, second, second]
        assert {run.node for run in fleet.ended[1:]} == {"a", "b"}


async def test_stop_during_a_reload_repeats_no_events(
    clock: MockClock,
) -> None:
    """Both services stop gracefully, and another node handles each remaining event once."""
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(0.5)

        fleet.add_handler("h", slow)
        a, _ = await fleet.start("a", "b")
        for number in range(100):
            fleet.cluster.put(f"k{number}")
        await until(lambda: any(run.node == "a" for run in fleet.begun))
        old = a.service
        with trio.CancelScope() as reloading:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.reload)
                await until(lambda: a.boots == 2)
                await trio.sleep(0.1)
                reloading.cancel()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(old.stop)
            nursery.start_soon(a.service.stop)
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == fleet.cluster.written
        assert [m["member"] for m in fleet.cluster.describe_group("h")["members"]] == ["b/1"]


@pytest.mark.slow
async def test_crash_during_a_reload_repeats_a_bounded_number_of_events(
    clock: MockClock,
) -> None:
    """Both members are removed when their sessions expire, and no event is lost."""
    async with running_fleet(unsettled_events_max=8, checkpoint_events=8) as fleet:
        fleet.add_handler("h", takes_10_ms, concurrency=4)
        a, b = await fleet.start("a", "b")
        for number in range(400):
            fleet.cluster.put(f"k{number % 50}")
        await until(lambda: len(fleet.ended) > 100)
        with trio.CancelScope() as reloading:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.reload)
                await until(lambda: a.boots == 2)
                await trio.sleep(0.01)
                reloading.cancel()
        await a.kill()
        await until(lambda: len(b.service.works[0].partitions) >= 8)
        assert not reloading.cancelled_caught or fleet.overlaps == 0
        await until(lambda: set(fleet.revisions("h")) == set(fleet.cluster.written))
        assert len(fleet.begun) - 400 <= 2 * (8 + 4) + 4
        assert_in_order(fleet, "h")


@pytest.mark.slow
async def test_the_history_and_the_counters_outlive_a_reload(clock: MockClock) -> None:
    """Attempt history and metrics include attempts from before the reload."""
    async with running_fleet() as fleet:

        async def fails_once(context: HookContext) -> None:
            if context.attempt == 1:
                raise ValueError("not yet")

        fleet.add_handler("h", fails_once)
        (a,) = await fleet.start("a")
        first = fleet.cluster.put("k")
        await fleet.until_done("h")
        await a.reload()
        second = fleet.cluster.put("k")
        await fleet.until_done("h")
        assert a.service.works[0].metrics.attempts == 4
        past = [(past.revision, past.attempt, past.outcome) for past in a.service.history.of("h")]
        assert past == [
            (second, 2, "done"),
            (second, 1, "error"),
            (first, 2, "done"),
            (first, 1, "error"),
        ]
        assert "not yet" in str(a.service.history.of("h")[1].error)


async def test_reload_to_and_from_an_empty_configuration(clock: MockClock) -> None:
    """A node without handlers can reload."""
    async with running_fleet() as fleet:
        (a,) = await fleet.start("a")
        with trio.fail_after(30):
            await a.reload()
            fleet.add_handler("h", returns_immediately)
            await a.reload()
            fleet.cluster.put("k")
            await fleet.until_done("h")
            fleet.handlers.clear()
            await a.reload()
            await a.reload()
        assert fleet.revisions("h") == fleet.cluster.written
        assert registered(fleet, "h").removed


async def test_module_load_failure_does_not_remove_its_handlers(clock: MockClock) -> None:
    """Handlers of a module that fails to load are not removed, so their events are retained until
    the module is fixed."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await fleet.until_done("h")
        await a.stop()
        handlers, fleet.handlers = fleet.handlers, []
        fleet.load_problems = {"mine": "mine: SyntaxError"}
        await a.start()
        await until(lambda: "mine" in str(registered(fleet, "h").nodes["a"].problem))
        assert not registered(fleet, "h").removed
        missed = fleet.cluster.put("k")
        fleet.handlers, fleet.load_problems = handlers, {}
        await a.reload()
        await fleet.until_done("h")
        assert fleet.revisions("h") == [missed]
        assert registered(fleet, "h").nodes["a"].problem is None


async def test_failed_reload_is_reported_to_the_cluster(clock: MockClock) -> None:
    """A failed reload is reported until a reload succeeds, and does not affect any handler."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        a, _ = await fleet.start("a", "b")
        await fleet.until_done("h")

        def load_problems() -> list[registrations.LoadProblem]:
            return registrations.load_problems(fleet.cluster.connection)

        a.service.report_problem("/etc/a.toml", "not reloaded: line 3")
        await until(load_problems)
        assert load_problems() == [("a", "/etc/a.toml", "not reloaded: line 3")]
        assert registered(fleet, "h").nodes["a"].problem is None
        await a.reload()
        await until(lambda: not load_problems())
