"""`/readyz` lets an operator do a rolling restart safely."""

from random import Random

import pytest
import trio

from cluster.core.node.readiness import SETTLES_S
from simulation.node.world import World
from tests.simulation.healing import seconds_to_first_write
from tests.simulation.scripted import Scripted, leader, until

pytestmark = pytest.mark.slow


def problem(world: World, name: str) -> str | None:
    """Return why a node is not ready, or None."""
    node = world.machines[name].node
    return "no process" if node is None else node.readiness_problem()


async def restart(world: World, name: str) -> None:
    world.stage.stop(name)
    await world.machines[name].wait_exited()
    world.stage.start(name)


def test_rolling_restart_never_loses_quorum() -> None:
    """Writes continue when each node is stopped as soon as the previous one is ready."""
    waits: list[float] = []

    async def script(world: World) -> None:
        await until(lambda: all(problem(world, name) is None for name in "abc"))
        for name in "abcabc":
            world.stage.stop(name)
            await world.machines[name].wait_exited()
            waits.append(await seconds_to_first_write(world))
            world.stage.start(name)
            await until(lambda name=name: problem(world, name) is None)  # type: ignore[misc]

    Scripted(script).run()
    assert len(waits) == 6
    assert max(waits) < 1.0


def test_node_is_not_ready_until_connected_to_live_peers() -> None:
    """A node waits for the third node, which it needs for a quorum once the leader restarts.

    It does not wait forever.
    """

    async def script(world: World) -> None:
        for one, other in ("ac", "ca"):
            world.stage.cut(one, other)
        await restart(world, "a")
        await until(lambda: str(problem(world, "a")).startswith("not yet connected to c"))
        began = trio.current_time()
        await until(lambda: problem(world, "a") is None)
        assert 0.5 < trio.current_time() - began <= SETTLES_S + 0.1
        for one, other in ("ac", "ca"):
            world.stage.heal(one, other)

    Scripted(script).run()


def test_partitioned_node_reports_unreachable_peers() -> None:
    """`/readyz` and the log name the unreachable peers."""

    async def script(world: World) -> None:
        for other in "bc":
            world.stage.cut("a", other)
            world.stage.cut(other, "a")
        await until(lambda: str(problem(world, "a")).count("no answer") == 2)
        reason = str(problem(world, "a"))
        assert reason.startswith("no majority: b cannot be reached (")
        assert "; c cannot be reached (" in reason
        await until(lambda: "peer missing peer=b" in world.machines["a"].log.getvalue())
        for other in "bc":
            world.stage.heal("a", other)
            world.stage.heal(other, "a")
        await until(lambda: problem(world, "a") is None)

    Scripted(script).run()


def test_follower_that_waits_for_a_snapshot_is_not_ready() -> None:
    """It was suspended, so it has not noticed that it had no leader. Its reads wait meanwhile."""

    async def script(world: World) -> None:
        await until(lambda: all(problem(world, name) is None for name in "abc"))
        first = await leader(world)
        behind = world.stage.others(first)[0]
        leading, lagging = world.machines[first], world.machines[behind]
        assert leading.node is not None
        leading.node.housekeeping.log_entries_max = 4
        world.stage.freeze(behind, 4.0)
        for other in world.stage.others(behind):
            world.stage.disconnect(other, behind)
        async with world.open_client(901, Random(2), first=first) as client:
            for number in range(20):
                await client.put(f"missed/{number}", b"v")
        await until(lambda: leading.core.log.first.index > lagging.core.log.last.index + 1)
        world.stage.no_files(first, True)  # delays the snapshot, as a large state does
        await until(lambda: leading.core.snapshots_due() == [behind])
        await until(lambda: problem(world, behind) == "waiting for a snapshot from the leader")
        world.stage.no_files(first, False)
        await until(lambda: problem(world, behind) is None)

    Scripted(script).run()
