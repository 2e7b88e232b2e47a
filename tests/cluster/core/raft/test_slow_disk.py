"""A slow disk slows the cluster; it does not unseat the leader."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from simulation.core.faults import CoreFaults
from simulation.core.world import World
from simulation.options import Options


def calm_world(seed: int, fsync_s: float) -> World:
    calm = replace(
        Options.draw_core(Random(seed), 3, CoreFaults.KINDS),
        safety_s=30.0,
        latency_s=(0.001, 0.001),
        fsync_s=(fsync_s, 0.01),
        clients=4,
        think_s=0.02,
        write_share=0.8,
        fault_rate=0.000_001,
        faults={"disconnect": 1.0},
        membership_rate=0.0,
    )
    return World(seed, 3, options=calm)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_250_ms_for_every_fsync_on_every_node_costs_no_leader(seed: int) -> None:
    """With default timing, the first leader stays in office and writes continue."""
    world = calm_world(seed, 0.25)
    world.run()
    assert len(world.invariants.leaders) == 1
    assert world.checker.acknowledged > 50


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.0, 0.02], ids=["inline", "in a thread"])
def test_a_leader_whose_disk_hangs_is_replaced(fsync_s: float) -> None:
    """It must not keep sending heartbeats while it can commit nothing."""
    world = calm_world(1, fsync_s)
    leaders = []

    def hang() -> None:
        (leader,) = (each for each in world.processes.values() if each.is_leader)
        leader.fsync_s = (10.0, 0.0)
        world.after(1.0, lambda: setattr(leader, "fsync_s", (fsync_s, 0.0)))

    world.at(5.0, hang)
    world.at(8.0, lambda: leaders.extend(world.invariants.leaders.values()))
    world.run()
    assert len(set(leaders)) == 2


@pytest.mark.parametrize("seed", range(3))
def test_a_leader_is_elected_although_a_vote_outlasts_the_election_timeout(seed: int) -> None:
    """The timeout begins when the vote is on disk."""
    world = calm_world(seed, 1.0)
    early_leaders = {}  # the first fsync of each node is inline
    world.at(12.0, lambda: early_leaders.update(world.invariants.leaders))
    world.run()
    assert world.invariants.leaders == early_leaders
    assert world.checker.acknowledged > 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_a_leader_is_elected_although_each_fsync_takes_5_s(seed: int) -> None:
    """Rival candidates must not start the next term while a voter stores its vote."""
    world = World(seed, 3, options=replace(calm_world(seed, 0.0).options, think_s=1.0))
    leaders: list[str] = []

    def set_fsync(seconds: float) -> None:
        for process in world.processes.values():
            process.fsync_s = (seconds, 0.0)

    world.at(0.0, lambda: set_fsync(5.0))
    world.at(28.0, lambda: leaders.extend(world.invariants.leaders.values()))
    world.at(28.0, lambda: set_fsync(0.0))
    world.run()
    assert leaders
