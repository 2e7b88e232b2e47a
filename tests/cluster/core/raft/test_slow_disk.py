"""A slow disk slows the cluster; it does not unseat the leader."""

from dataclasses import replace
from itertools import permutations
from random import Random

import pytest

from cluster.core.raft.disk_latency import STALL_S, DiskLatency
from cluster.core.raft.driver import BackgroundCommit
from cluster.core.raft.leader import COMMIT_NOTICE_S
from simulation.core.faults import CoreFaults
from simulation.core.world import World
from simulation.options import Options
from tests.cluster.core.raft.ensemble import Ensemble, ensemble_with_leader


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


class ManualDisk:
    """A disk that has just stalled, so its node commits in a thread. The test ends each commit."""

    def __init__(self, nodes: Ensemble, name: str) -> None:
        self._nodes = nodes
        self._name = name
        self._started: list[BackgroundCommit] = []
        nodes.drivers[name].start_commit = self._started.append
        nodes.drivers[name].disk.record(nodes.now, STALL_S)

    def finish_commit(self) -> None:
        background = self._started.pop()
        background.commit.write()
        background.seconds = 0.0
        self._nodes.step(self._name)
        self._nodes.settle()


@pytest.mark.parametrize(("voters", "learners"), [("abc", ""), ("ab", "c"), ("a", "bc")])
@pytest.mark.parametrize("through", "abc")
def test_no_order_of_fsyncs_makes_a_node_wait_for_a_heartbeat(
    voters: str, learners: str, through: str
) -> None:
    """If the leader's fsync ends last, no acknowledgement follows the commit."""
    for order in permutations("abc"):
        nodes = ensemble_with_leader(voters, learners)
        disks = [ManualDisk(nodes, name) for name in order]
        results = nodes.propose(through, "k")
        nodes.settle()
        for disk in disks:
            disk.finish_commit()
        assert results, order
        nodes.advance(COMMIT_NOTICE_S)
        assert [name for name in nodes.names if "k" not in nodes.values(name)] == [], order


def test_the_first_inline_commit_after_a_stall_is_announced() -> None:
    """An entry that was appended during the last commit in a thread is already acknowledged."""
    nodes = ensemble_with_leader(learners="d")
    nodes.with_waiters.update("bc")
    for through in "bcb":  # so that the leader announces commits to them immediately
        nodes.propose(through, "warm")
        nodes.settle()
    disk = ManualDisk(nodes, "a")
    nodes.propose("b", "k")
    nodes.settle()
    nodes.change("a", "removed", "d")
    nodes.settle()
    nodes.drivers["a"].disk = DiskLatency()
    nodes.drivers["a"].apply_pauses = 1  # entries to apply would cause another step
    disk.finish_commit()
    assert {nodes.core(name).commit_index for name in "abc"} == {nodes.core("a").log.last.index}
