"""A simulated operator that keeps adding, promoting, removing and replacing members.

It makes one change at a time, as the leader allows. A node whose directory was wiped is removed and
added again. The number of voters drifts down to one and up again.
"""

from cluster.core.raft.membership import Change, Membership
from simulation.core.hosts import Hosts
from simulation.core.process import Process

NEW_NODES_MAX = 3


class Churn:
    """Changes the membership during the safety phase, at a rate derived from the seed."""

    def __init__(self, world: Hosts) -> None:
        self._world = world
        self._joined = 0
        self._wiped = 0
        self._shrinking = False

    def begin(self) -> None:
        if self._world.options.membership_rate:
            self._schedule_next()

    def _schedule_next(self) -> None:
        world = self._world
        world.after(world.random.expovariate(world.options.membership_rate), self._act)

    def _act(self) -> None:
        if self._world.faults.is_over:
            return
        self._schedule_next()
        world = self._world
        leader = world.leader()
        if leader is None or leader.core is None:
            return
        roll = world.random.random
        if roll() < 0.15:
            self._shrinking = not self._shrinking
        members = leader.core.members
        wiped = [m.name for m in members.members if world.processes[m.name].uid != m.uid]
        removable = [v for v in members.voters if v != leader.name]
        absent = [n for n in world.processes if members.get(n) is None]
        if wiped:  # first: a lost disk plus another removal can lose the quorum
            self._change(leader, "removed", world.random.choice(wiped))
        elif members.learners and roll() < (0.1 if self._shrinking else 0.5):
            self._change(leader, "promoted", world.random.choice(members.learners))
        elif removable and roll() < (0.6 if self._shrinking else 0.1):
            self._change(leader, "removed", world.random.choice(removable))
        elif absent and roll() < 0.7:
            self._change(leader, "added_learner", world.random.choice(absent))
        elif leader.core.members_index <= leader.core.applied_index and roll() < 0.2:
            self._wipe(leader, members, absent)
        elif self._joined < NEW_NODES_MAX:
            self._join(leader)

    def _change(self, leader: Process, change: Change, name: str) -> None:
        world = self._world
        assert leader.core is not None, "the leader is alive"
        uid = world.processes[name].uid if change == "added_learner" else ""

        def done(result: object) -> None:
            world.record("members", f"{change} {name}: {result}")

        leader.core.change_members(change, name, uid, f"{name}:1", done)
        leader.wake(0.0)

    def _join(self, leader: Process) -> None:
        self._joined += 1
        name = f"j{self._joined}"
        world = self._world
        world.processes[name] = Process(world, name, f"uid-{name}", world.initial_members)
        world.start(name)
        self._change(leader, "added_learner", name)

    def _wipe(self, leader: Process, members: Membership, absent: list[str]) -> None:
        """Wipe the directory of a non-member, or of one voter if there are at least three."""
        world = self._world
        spare_voters = [v for v in members.voters if v != leader.name]
        if len(members.voters) < 3 or "hasty_changes" in world.options.faults:
            spare_voters = []  # losing a voter while another is removed is one failure too many
        if absent or spare_voters:
            name = world.random.choice([*absent, *spare_voters])
            self._wiped += 1
            world.crash(name, power=True)
            world.record(name, "is wiped")
            world.processes[name].wipe(f"uid-{name}-{self._wiped}")
            world.start(name)
