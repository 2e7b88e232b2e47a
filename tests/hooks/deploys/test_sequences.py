"""Deploys that overlap, stop halfway or are undone, on a mock clock."""

import random
from collections import defaultdict
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pubsub.group_state import group_settings
from tests.harness.waiting import until
from tests.hooks.deploys.declaring import declare, start
from tests.hooks.fleet import Node, running_fleet
from tremula import GiveUp, HookContext

SHAPES: list[dict[str, Any]] = [
    {},
    {"partitions": 2},
    {"partitions": 32, "version": 2},
    {"order_by": "handler"},
    {"scope": "leader"},
    {"scope": "node"},
    {"scope": "node", "partitions": 4},
]
RENAMED: dict[str, Any] = {"name": "g", "renamed_from": "h"}


def delay_of(node: Node) -> str:
    return node.service.lanes[0].delay or ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        7,
        8,
        189,
        *(pytest.param(seed, marks=pytest.mark.full) for seed in range(9, 200) if seed != 189),
    ],
)
async def test_any_sequence_of_deploys_keeps_the_order(clock: MockClock, seed: int) -> None:
    """Nodes change partitions, scope and name independently. No event is lost or repeated."""
    rng = random.Random(seed)
    handled: dict[tuple[str, str | None], list[int]] = defaultdict(list)

    def declare_for(node: str, keys: dict[str, Any]) -> None:
        async def body(context: HookContext) -> None:
            await trio.sleep(0.5 if context.key == "k0" else 0.01)
            for each in node if keys.get("scope") == "node" else "abc":
                handled[each, context.key].append(context.revision)

        declare(fleet, body, **keys)

    async def deploy(node: Node, keys: dict[str, Any]) -> None:
        for number in range(8):
            fleet.cluster.put(f"k{number % 6}")
        await trio.sleep(rng.choice((0, 0.02, 0.7)))
        declare_for(node.name, keys)
        if rng.random() < 0.5:
            await node.reload()
        else:
            await node.stop()
            await node.start()

    async with running_fleet() as fleet:
        declare_for("a", {})
        nodes = await start(fleet, "a", "b", "c")
        for count in (1, 2, 1, 3, 2, 1, 3):
            keys = rng.choice(SHAPES) | rng.choice(({}, RENAMED))
            for node in rng.sample(nodes, count):
                await deploy(node, keys)
        name = keys.get("name", "h")
        used = [f"{name}@{each}" for each in "abc"] if keys.get("scope") == "node" else [name]
        for group in used:
            await fleet.until_done(group)
        assert {run.revision for run in fleet.ended} == set(fleet.cluster.written)
        assert all(revisions == sorted(set(revisions)) for revisions in handled.values())
        protected = group_settings.protected_floors(fleet.cluster.connection)
        assert sorted(group for group, _, _ in protected) == [f"hook.{each}" for each in used]


async def test_a_stale_node_does_not_undo_a_deploy(clock: MockClock) -> None:
    """A node that restarts with its old file stays on standby, and says why."""
    async with running_fleet() as fleet:
        declare(fleet)
        a, b = await start(fleet, "a", "b")
        declare(fleet, order_by="handler")
        await a.reload()
        declare(fleet)
        await b.reload()
        assert "differs in order_by, partitions" in delay_of(b)
        fleet.cluster.put("k")
        await fleet.until_done("h")
        assert fleet.revisions("h", "a") == fleet.cluster.written


async def test_a_new_node_does_not_hide_the_backlog(clock: MockClock) -> None:
    """Its own group is the furthest, but only because it began at the end of the log."""
    async with running_fleet() as fleet:
        declare(fleet, scope="node")
        (a,) = await start(fleet, "a")
        await a.stop()
        revision = fleet.cluster.put("k")
        (b,) = await start(fleet, "b")
        declare(fleet)
        await b.reload()
        await fleet.until_done("h")
        assert fleet.revisions("h") == [revision]


@pytest.mark.slow
async def test_a_rename_keeps_redrives_and_the_disabled_state(clock: MockClock) -> None:
    """The new name gets a dead letter of the old one, once it is enabled."""

    async def gives_up(context: HookContext) -> None:
        raise GiveUp("broken")

    async with running_fleet() as fleet:
        declare(fleet, gives_up)
        (a,) = await start(fleet, "a")
        revision = fleet.cluster.put("k")
        await fleet.until_done("h")
        fleet.cluster.do("hook.disable", "h")
        fleet.cluster.do("dlq.redrive", "hook.h", [revision])
        declare(fleet, **RENAMED)
        await a.reload()
        assert fleet.cluster.describe_group("g")["held"]
        fleet.cluster.do("hook.enable", "g")
        await fleet.until_done("g")
        assert [(run.handler, run.key) for run in fleet.ended] == [("g", "k")]


async def test_a_seek_after_a_repartition_repeats_the_events(clock: MockClock) -> None:
    """The inherited position does not hide events from an operator who goes back."""
    async with running_fleet() as fleet:
        declare(fleet)
        (a,) = await start(fleet, "a")
        revision = fleet.cluster.put("k")
        await fleet.until_done("h")
        declare(fleet, partitions=1)
        await a.reload()
        await until(lambda: a.service.works[0].partitions)
        fleet.cluster.do("group.seek", "hook.h", "earliest")
        await until(lambda: fleet.revisions("h") == [revision, revision])
