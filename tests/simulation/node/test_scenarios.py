"""Scripted runs: regressions found by seeds, and faults that last longer than random ones."""

from random import Random

import pytest
import trio

from cluster.core.machine import transactions
from cluster.core.storage.disk_space import DiskSpace
from simulation.node.machine import RESERVE_BYTES
from simulation.node.workloads.maintenance.operator import Operator
from simulation.node.world import World
from simulation.violation import Violation
from tests.simulation.scripted import Scripted, leader, until
from tremula.client import TrioClient
from tremula.effects import Effect, put
from tremula.errors import DiskFull, Rejected, Timeout
from tremula.limits.keys import INTEGER_MAX

pytestmark = pytest.mark.slow


def test_node_joins_after_initial_members_were_replaced() -> None:
    """A new node knows the initial members by their old data directories, but must accept their
    replacements."""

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
    """A node whose configuration lacks the leader learns of it from the other members."""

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
    """A subscriber must reconnect, because a removed node keeps connections but gets no events."""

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


def test_recovering_from_a_slow_clock_expires_nothing_early() -> None:
    """Two voters restart without the third, and one's clock is an hour behind, which becomes the
    median. When the third returns and the leader changes, keys written meanwhile keep their TTL."""

    async def script(world: World) -> None:
        world.stage.skew_clock(-3_600_000)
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


def test_a_minute_without_a_leader_expires_nothing_early() -> None:
    """All links are cut for a minute while one clock is an hour behind and jumps, then all nodes
    restart. The TTL workload checks every expiry against the true elapsed time."""

    async def script(world: World) -> None:
        await trio.sleep(4.0)
        pairs = [(one, other) for one in "abc" for other in "abc" if one != other]
        for one, other in pairs:
            world.stage.cut(one, other)
        for off_ms in (3_600_000, -7_200_000, 0):
            await trio.sleep(20.0)
            world.stage.skew_clock(off_ms)
        for name in "abc":
            world.stage.crash(name, power=True)
        for one, other in pairs:
            world.stage.heal(one, other)
        for name in "abc":
            world.stage.start(name)
        await leader(world)
        await trio.sleep(4.0)

    Scripted(script, "ttl", skew_ms=-3_600_000).run()


def test_a_leader_whose_clock_runs_twice_as_fast_expires_nothing_early() -> None:
    """The other clocks outvote a leader's clock that runs fast, jumps ahead an hour and jumps
    back."""

    async def script(world: World) -> None:
        world.stage.transfer("a")
        await leader(world, "b", "c")
        world.stage.drift(1_000.0)
        await trio.sleep(8.0)
        world.stage.skew_clock(3_600_000)
        await trio.sleep(4.0)
        world.stage.crash("a")
        await leader(world, "a")
        world.stage.start("a")
        world.stage.skew_clock(-3_600_000)
        await trio.sleep(4.0)

    Scripted(script, "ttl").run()


def test_a_run_waits_for_a_node_whose_disk_is_new() -> None:
    """A wiped node has no state until it is added again, so readers are checked against the other
    nodes (found by seed 101845 with five nodes)."""

    async def script(world: World) -> None:
        machine = world.machines["c"]
        machine.crash(power=True)
        await machine.wait_exited()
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


async def refused(client: TrioClient) -> list[str]:
    """Write until the cluster rejects a write, and return the nodes named as full."""
    for number in range(200):
        try:
            await client.put(f"large/{number}", bytes(64 << 10))
        except DiskFull as error:
            return error.nodes
    raise AssertionError("the disks are full, and everything was taken")


async def fill_up(world: World) -> None:
    """Fill all disks until writes are rejected, then free some space."""
    disks = [machine.disk for machine in world.machines.values()]
    for disk in disks:
        disk.left_bytes = RESERVE_BYTES + (1 << 20)
    await trio.sleep(1.0)  # until every node has checked its disk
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


def test_full_disks_stop_no_node() -> None:
    """New values are rejected while other operations still work, and accepted once space is freed.

    A node that exits would fail the run.
    """
    Scripted(fill_up).run()


def test_without_the_reserve_full_disks_end_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Planted bug: without rejections, nodes exit on full disks until requests time out."""
    monkeypatch.setattr(DiskSpace, "refusal", lambda room, operation: None)
    world = Scripted(fill_up)
    with pytest.RaisesGroup(Timeout, flatten_subgroups=True):
        world.run()
    assert sum(machine.problem is not None for machine in world.machines.values()) >= 2


def test_a_small_disk_does_not_hold_up_the_others() -> None:
    """Writes are accepted while a majority has free space."""

    async def script(world: World) -> None:
        world.machines["c"].disk.left_bytes = RESERVE_BYTES // 2
        await trio.sleep(2.0)
        async with world.open_client(901, Random(2)) as client:
            for number in range(5):
                await client.put(f"small/{number}", b"v")
        assert world.machines["c"].is_up

    Scripted(script).run()


async def send_expensive_txn(world: World) -> None:
    """Send a transaction within all client limits, with a small response but a million reads."""
    led = await leader(world)
    async with world.open_client(901, Random(1)) as client:
        await client.batch([put(f"{number:x}", b"") for number in range(1_000)])
        with pytest.raises(Rejected, match="limit_exceeded"):
            await client.txn([], [Effect("range", ("", ""))] * 1_000)
        await client.put("after", b"")
    assert world.stage.leader() == led


def test_expensive_request_does_not_stall_the_nodes() -> None:
    """The cost of applying a request is bounded, so the leader keeps its leadership."""
    Scripted(send_expensive_txn).run()


@pytest.mark.costly
def test_the_simulated_clock_counts_what_a_request_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the row limit the same run fails and names the slow entry."""
    monkeypatch.setattr(transactions, "TXN_ROWS_MAX", INTEGER_MAX)
    with pytest.raises(Violation, match=r"entry \d+ took .* s to apply"):
        Scripted(send_expensive_txn).run()


def test_node_survives_running_out_of_file_descriptors() -> None:
    """Work that needs a new database connection waits: checkpoints, snapshots and long reads."""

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
