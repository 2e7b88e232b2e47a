"""Groups of hooks on nodes, while their functions change, on a mock clock."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.configuration.handlers import parse_handler
from pubsub.apply import Apply
from pubsub.group_state import timer_table
from pubsub.retention_rules import protected_groups
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, Node, assert_in_order, running_fleet, takes_10_ms

Code = list[dict[str, Any]]


def group(topics: str, name: str = "g", **options: Any) -> dict[str, Any]:
    """Each letter is a topic, and the name of its function."""
    return {"name": name, "functions": [[each, each] for each in topics], **options}


def hooks(topics: str, **options: Any) -> Code:
    return [{"name": each, "pattern": each, **options} for each in topics]


def declare(fleet: Fleet, code: Code) -> None:
    fleet.handlers = []
    for each in code:
        table = {"type": "in_process", "handler_id": each["name"], "partitions": 4, **each}
        handler, problems = parse_handler(table, is_group="functions" in table)
        assert handler is not None, problems
        fleet.handlers.append(handler)
        fleet.bodies[handler.name] = takes_10_ms


@asynccontextmanager
async def running(code: Code, nodes: str = "a") -> AsyncIterator[Fleet]:
    async with running_fleet() as fleet:
        fleet.cluster.emits_registrations = True
        fleet.cluster.set_leader("a")
        declare(fleet, code)
        for node in await fleet.start(*nodes):
            await node.service.wait_settled()
        yield fleet


def publish(fleet: Fleet, topics: str, key: str = "k") -> list[int]:
    return [fleet.cluster.do("publish", topic, key, b"") for topic in topics]


async def restart_with(fleet: Fleet, code: Code, waiting: str = "") -> list[int]:
    """Deploy while events of these topics wait, and return their revisions."""
    await fleet.nodes["a"].stop()
    revisions = publish(fleet, waiting)
    declare(fleet, code)
    await fleet.nodes["a"].start()
    await trio.sleep(5)
    return revisions


def handled(fleet: Fleet) -> list[int]:
    return [run.revision for run in fleet.ended]


def dead(fleet: Fleet) -> list[int]:
    return [each["revision"] for each in fleet.cluster.dead_letters("g")]


async def test_an_added_function_gets_the_waiting_events(clock: MockClock) -> None:
    """They stay in order with those of the other functions."""
    async with running([group("x")]) as fleet:
        revisions = await restart_with(fleet, [group("xy")], "xyxy")
        assert handled(fleet) == revisions


@pytest.mark.parametrize("smaller", [group("x"), {"name": "g", "pattern": "x"}])
async def test_the_backlog_of_a_removed_function_becomes_dead_letters(
    clock: MockClock, smaller: dict[str, Any]
) -> None:
    """Later events run when the function is back, and so does a redrive."""
    async with running([group("xy")]) as fleet:
        first, removed, last = await restart_with(fleet, [smaller], "xyx")
        (later,) = publish(fleet, "y")
        await fleet.until_done("g")
        assert (handled(fleet), dead(fleet)) == ([first, last], [removed])
        fleet.cluster.do("dlq.redrive", "hook.g", [removed], True)  # too early, so it fails again
        await fleet.until_done("g")
        await restart_with(fleet, [group("xy")])
        assert handled(fleet) == [first, last, later]
        fleet.cluster.do("dlq.redrive", "hook.g", dead(fleet), True)  # behind later events
        await fleet.until_done("g")
        assert (len(fleet.ended), dead(fleet)) == (4, [])


@pytest.mark.slow
@pytest.mark.parametrize("last", [[group("wxyz")], hooks("xy", renamed_from="g")])
async def test_a_function_continues_where_it_was_removed(clock: MockClock, last: Code) -> None:
    """Other deploys come in between, and no other function goes back with it."""
    async with running([group("xy")]) as fleet:
        expected = publish(fleet, "xy")
        for code in ([group("x")], [group("wx")]):
            await fleet.until_done("g")
            await restart_with(fleet, code)
            expected += publish(fleet, "zyx")[1:]
        await trio.sleep(60)  # for the floors of idle partitions
        await restart_with(fleet, last)
        assert (sorted(handled(fleet)), dead(fleet)) == (expected, [])


async def test_a_paused_group_keeps_the_events_of_a_removed_function(clock: MockClock) -> None:
    """Retention waits for them, and they run after a rollback."""
    async with running([group("xy")]) as fleet:
        fleet.cluster.do("hook.disable", "g")
        revisions = await restart_with(fleet, [group("x")], "yx")
        assert [each.pattern for each in protected_groups(fleet.cluster.connection)] == ["x", "y"]
        await restart_with(fleet, [group("xy")])
        fleet.cluster.do("hook.enable", "g")
        await fleet.until_done("g")
        assert handled(fleet) == revisions


@pytest.mark.parametrize("renamed_from", [[], "x", ["x", "y"], ["y", "x"]])
async def test_each_topic_continues_where_its_hook_was(
    clock: MockClock, renamed_from: object
) -> None:
    """One hook has a backlog, and the other has drained beyond it."""
    async with running(hooks("xy")) as fleet:
        fleet.cluster.do("hook.disable", "x")
        waiting, done = publish(fleet, "xy")
        await until(lambda: fleet.ended)
        later = await restart_with(fleet, [group("xy", renamed_from=renamed_from)], "yx")
        fleet.cluster.do("hook.enable", "g")
        await fleet.until_done("g")
        assert handled(fleet) == [done, waiting, *later]


async def test_a_rollback_gives_a_redrive_only_to_the_hook_of_its_topic(clock: MockClock) -> None:
    """Both hooks continue the group."""
    async with running(hooks("xy")) as fleet:
        await restart_with(fleet, [group("xy", renamed_from=["x", "y"])])
        letters = await restart_with(fleet, [group("x", renamed_from=["x", "y"])], "y")
        await restart_with(fleet, hooks("xy"))
        fleet.cluster.do("dlq.redrive", "hook.g", letters)
        await trio.sleep(5)
        assert [run.handler for run in fleet.ended] == ["y"]


HALVES = [group("xy", "h", renamed_from="g"), group("z", "i", renamed_from="g")]
VERSIONS: dict[str, tuple[Code, Code]] = {
    "merge": (hooks("xyz"), [group("xyz", renamed_from=["x", "y", "z"], partitions=2)]),
    "absorb": ([group("xy"), *hooks("z")], [group("xyz", renamed_from="z")]),
    "merge unlisted": (hooks("xyz"), [group("xyz")]),
    "absorb unlisted": ([group("xy"), *hooks("z")], [group("xyz")]),
    "split": ([group("xyz")], hooks("xyz", renamed_from="g")),
    "halve": ([group("xyz")], HALVES),
    "rename": ([group("xyz")], [group("xyz", "h", renamed_from="g")]),
    "add": ([group("xyz")], [group("wxyz")]),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", VERSIONS)
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.full) for n in range(2, 5))]
)
async def test_rolling_deploys_and_rollbacks_handle_each_event_once(
    clock: MockClock, change: str, seed: int
) -> None:
    """Nodes reload or restart with either version, while events arrive."""
    rng = random.Random(seed)
    published: list[int] = []

    async def deploy(node: Node) -> None:
        for key in "klm":
            published.extend(publish(fleet, "xyzzyx", key))
        await trio.sleep(rng.choice((0, 0.02, 0.7)))
        if rng.random() < 0.5:
            await node.reload()
        else:
            await node.stop()
            await node.start()

    async with running(VERSIONS[change][0], "ab") as fleet:
        for number, count in enumerate((1, 2, 2, 1, 2, 2, 2)[: 6 + seed % 2], 1):
            declare(fleet, VERSIONS[change][number % 2])
            for node in rng.sample(list(fleet.nodes.values()), count):
                await deploy(node)
        await trio.sleep(5)
        assert sorted(handled(fleet)) == published
        assert not any(fleet.cluster.dead_letters(each.name) for each in fleet.handlers)
        assert dead(fleet) == []
        if not change.startswith("absorb"):  # there the hook may have been behind the group
            assert_in_order(fleet, "g")
        protected = {each.group for each in protected_groups(fleet.cluster.connection)}
        assert protected == {f"hook.{each.name}" for each in fleet.handlers}


@pytest.mark.parametrize(("change", "owners"), [("merge", "xyz"), ("absorb", "ggz")])
async def test_a_rollback_hands_timers_back_by_topic(
    clock: MockClock, change: str, owners: str
) -> None:
    """No hook gets those of another function."""
    old, new = VERSIONS[change]
    async with running(old) as fleet:
        connection = fleet.cluster.connection
        await restart_with(fleet, new)
        timers = [timer_table.ensure_owner(connection, "hook.g", topic) for topic in "xyz"]
        await restart_with(fleet, old)
        for timer, owner in zip(timers, owners, strict=True):
            assert timer in timer_table.owners_of(connection, f"hook.{owner}")


async def test_a_split_without_renamed_from_is_reported(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The waiting events stay with the group."""
    warnings = []
    monkeypatch.setattr(Apply, "warn", lambda *_, **fields: warnings.append(fields))
    async with running([group("xy")]) as fleet:
        await restart_with(fleet, hooks("xy"))
    assert warnings == [{"handler": name, "group": "g"} for name in "xy"]
