"""Runs by hand: what seeds found once, and what random faults are too short for."""

from __future__ import annotations

from random import Random

import pytest
import trio

from cluster.client import Client
from cluster.errors import DiskFull, Rejected, Timeout
from cluster.limits import INTEGER_MAX
from cluster.machine import transactions
from cluster.storage.disk_space import DiskSpace
from simulation.node.machine import RESERVE_BYTES
from simulation.node.workloads.operator import Operator
from simulation.node.world import World
from simulation.violation import Violation
from tests.simulation.scripted import Scripted, leader, until


def test_a_node_joins_a_cluster_whose_founders_were_replaced() -> None:
    """It knows them by directories that are no more, and must not hang up on their successors."""

    async def script(world: World) -> None:
        operator = Operator(world, Random(1))
        for name in ("b", "c"):
            async with world.open_client(901, Random(2)) as client:
                await operator.replace(client, name)
        world.stage.transfer("c")
        await leader(world, "a")
        world.add("d", joins=True).start()
        with trio.fail_after(20.0):
            async with world.open_client(902, Random(3)) as client:
                await operator.add(client, "d")

    Scripted(script).run()


def test_a_member_that_lags_reaches_a_leader_that_joined_meanwhile() -> None:
    """Nobody in its own configuration leads: it hears from the others who does."""

    async def script(world: World) -> None:
        operator = Operator(world, Random(1))
        world.stage.transfer("b")
        await leader(world, "a", "c")
        world.stage.crash("a")
        world.add("d", joins=True).start()
        async with world.open_client(901, Random(2)) as client:
            await operator.add(client, "d")
        world.stage.transfer("d")
        await leader(world, "a", "b", "c")
        world.stage.start("a")
        lagging = world.machines["a"]
        await until(lambda: lagging.has_core and lagging.core.leader == "d")

    Scripted(script).run()


def test_a_subscriber_leaves_a_node_that_was_removed() -> None:
    """Which would never hear of anything again, and keeps its connections."""

    async def script(world: World) -> None:
        operator = Operator(world, Random(1))
        world.stage.transfer("a")
        await leader(world, "b", "c")
        async with (
            world.open_client(901, Random(2), first="a") as client,
            world.open_client(902, Random(3), first="b") as reader,
            reader.subscribe("news", "latest") as events,
        ):
            await trio.sleep(1.0)
            await operator.remove(client, "b")
            revision = await client.publish("news", b"after")
            with trio.fail_after(10.0):
                assert (await anext(events)).revision == revision
            await operator.add(client, "b")

    Scripted(script).run()


def test_a_clock_that_was_behind_is_not_jumped_over() -> None:
    """Two voters were started again without the third, and one of them is an hour late: its clock
    is their median. When the third is back and another leads, what was put meanwhile still has its
    time."""

    async def script(world: World) -> None:
        world.stage.wrong_clock(-3_600_000)
        for name in "abc":
            world.stage.crash(name)
        for name in "ab":
            world.stage.start(name)
        first = await leader(world)
        await trio.sleep(6.0)
        world.stage.start("c")
        await trio.sleep(1.0)
        world.stage.crash(first)
        await leader(world, first)
        await trio.sleep(2.0)
        world.stage.start(first)

    Scripted(script, "ttl").run()


@pytest.mark.slow
def test_a_minute_without_a_leader_expires_nothing_early() -> None:
    """Nobody hears anybody, one clock is an hour late and jumps meanwhile, and all are restarted
    at the end of it. The TTL workload holds every expiry against the time that passed."""

    async def script(world: World) -> None:
        await trio.sleep(4.0)
        pairs = [(one, other) for one in "abc" for other in "abc" if one != other]
        for one, other in pairs:
            world.stage.cut(one, other)
        for off_ms in (3_600_000, -7_200_000, 0):
            await trio.sleep(20.0)
            world.stage.wrong_clock(off_ms)
        for name in "abc":
            world.stage.crash(name, power=True)
        for one, other in pairs:
            world.stage.heal(one, other)
        for name in "abc":
            world.stage.start(name)
        await leader(world)
        await trio.sleep(4.0)

    Scripted(script, "ttl", skew_ms=-3_600_000).run()


@pytest.mark.slow
def test_a_leader_whose_clock_runs_twice_as_fast_expires_nothing_early() -> None:
    """The others outvote it, also while it leads; then it is an hour ahead and back again."""

    async def script(world: World) -> None:
        world.stage.transfer("a")
        await leader(world, "b", "c")
        world.stage.drift(1_000.0)
        await trio.sleep(8.0)
        world.stage.wrong_clock(3_600_000)
        await trio.sleep(4.0)
        world.stage.crash("a")
        await leader(world, "a")
        world.stage.start("a")
        world.stage.wrong_clock(-3_600_000)
        await trio.sleep(4.0)

    Scripted(script, "ttl").run()


def test_a_run_waits_for_a_node_whose_disk_is_new() -> None:
    """Until it is added again it has no state, and readers are judged by the others' (found by
    seed 101845 with five nodes)."""

    async def script(world: World) -> None:
        machine = world.machines["c"]
        machine.crash(power=True)
        await machine.gone()
        machine.wipe()
        machine.start()
        stateless = False
        for _ in range(500):
            stateless |= machine.node is not None and not machine.has_core
            assert world.revision() > 0
            await trio.sleep(0.001)
        assert stateless
        async with world.open_client(901, Random(2)) as client:
            await Operator(world, Random(1)).replace(client, "c")

    Scripted(script, "subscribers").run()


async def refused(client: Client) -> list[str]:
    """Write until nothing more is taken; returns whose disks are named as the reason."""
    for number in range(200):
        try:
            await client.put(f"large/{number}", bytes(64 << 10))
        except DiskFull as error:
            return error.nodes
    raise AssertionError("the disks are full, and everything was taken")


async def fill_up(world: World) -> None:
    """All disks at once, until nothing more is taken; then there is room again."""
    disks = [machine.disk for machine in world.machines.values()]
    for disk in disks:
        disk.left_bytes = RESERVE_BYTES + (1 << 20)
    await trio.sleep(1.0)  # until all have looked
    async with world.open_client(901, Random(2)) as client:
        await client.put("small", b"1")
        assert len(await refused(client)) >= 2
        assert await client.get("small") is not None
        await client.delete("small")
        await client.request("retention.set", ["orders.>", None, 1, None])
        for disk in disks[:2]:
            disk.left_bytes += RESERVE_BYTES
        await trio.sleep(2.0)
        assert await client.put("small", b"2")


def test_disks_of_one_size_that_fill_up_end_no_node() -> None:
    """New values are refused while there is room for all else, and taken again once there is more.
    (A node that ends by itself fails the run.)"""
    Scripted(fill_up).run()


def test_without_the_reserve_full_disks_end_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The planted bug: nothing is refused, until nobody is left to answer."""
    monkeypatch.setattr(DiskSpace, "refusal", lambda room, operation: None)
    world = Scripted(fill_up)
    with pytest.RaisesGroup(Timeout, flatten_subgroups=True):
        world.run()
    assert sum(machine.problem is not None for machine in world.machines.values()) >= 2


def test_a_small_disk_does_not_hold_up_the_others() -> None:
    """While a majority has room, everything is taken."""

    async def script(world: World) -> None:
        world.machines["c"].disk.left_bytes = RESERVE_BYTES // 2
        await trio.sleep(2.0)
        async with world.open_client(901, Random(2)) as client:
            for number in range(5):
                await client.put(f"small/{number}", b"v")
        assert world.machines["c"].is_up

    Scripted(script).run()


async def ask_for_much(world: World) -> None:
    """A transaction within all limits of a client, over keys so short that its answer is small."""
    led = await leader(world)
    async with world.open_client(901, Random(1)) as client:
        await client.batch([["put", f"{number:x}", b""] for number in range(1_000)])
        with pytest.raises(Rejected, match="limit_exceeded"):
            await client.txn([], [["range", "", ""]] * 1_000)
        await client.put("after", b"")
    assert world.stage.leader() == led


def test_no_request_keeps_the_nodes_from_everything_else() -> None:
    """What it may cost in apply is bounded, so the leader goes on leading."""
    Scripted(ask_for_much).run()


@pytest.mark.slow
def test_the_simulated_clock_counts_what_a_request_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the bound on rows the same run fails, and says which entry took so long."""
    monkeypatch.setattr(transactions, "TXN_ROWS_MAX", INTEGER_MAX)
    with pytest.raises(Violation, match=r"entry \d+ took .* s to apply"):
        Scripted(ask_for_much).run()


def test_a_node_without_files_to_open_goes_on() -> None:
    """What needs another connection to its databases waits: checkpoints, copies, long reads."""

    async def script(world: World) -> None:
        serving = world.machines["a"]
        async with world.open_client(901, Random(2), first="a") as client:
            await client.put("files", b"v")
            world.stage.no_files("a", True)
            for number in range(5):
                await client.put(f"files/{number}", b"v")
                await trio.sleep(1.0)  # a checkpoint is due each second
            assert serving.is_up
            assert serving.node is not None
            assert serving.node.storage is not None
            assert await serving.node.storage.checkpoint() is None
            world.stage.no_files("a", False)
            assert await serving.node.storage.checkpoint() is not None

    Scripted(script).run()
