"""Fault injection for core-level runs, which have only the Raft core and a toy state.

`CoreStage` lets the shared faults of simulation/faults.py act on these processes and their network.
`CoreFaults` adds the kinds that only this level has. The base class injects a fault of kind `x` by
calling the method `_x`. A fault with several steps is a *script*, a generator that yields a delay
or a condition to wait for.
"""

from collections.abc import Callable, Sequence
from random import Random

from simulation.core import copies
from simulation.core.hosts import Hosts
from simulation.core.process import Crashed
from simulation.fault_scenarios import Script, cut_between, heal_between
from simulation.faults import Faults
from simulation.stage import FaultStage


class CoreFaults(Faults):
    KINDS = (*Faults.KINDS, "hasty_changes", "late_timers")

    COPY_KINDS = ("new_disks", "old_copy")
    """Only for runs with fixed members. The others also wipe disks, which is one failure too
    many."""

    stage: CoreStage

    def _new_disks(self, random: Random, victim: str) -> None:
        self.play(copies.move_disks(self.stage.world, self.stage, random))

    def _old_copy(self, random: Random, victim: str) -> None:
        self.play(copies.restore_old_copy(self.stage.world, self.stage, random))

    def _transfer(self, random: Random, victim: str) -> None:
        """Often freeze the target first, because other faults rarely make a transfer time out."""
        leader = self.stage.leader()
        if leader and (others := self.stage.others(leader)) and random.random() < 0.5:
            victim = random.choice(others)
            self._freeze(random, victim)
        super()._transfer(random, victim)

    def _hasty_changes(self, random: Random, victim: str) -> None:
        self.play(self._change_hastily(random))

    def _change_hastily(self, random: Random) -> Script:
        """Let two leaders, one of them isolated, change the membership in quick succession.

        This is defect D of tests/cluster/core/raft/paper.
        """
        stage = self.stage
        leader = stage.leader()
        if leader is None:
            return
        names = list(stage.names)
        others = random.sample(stage.others(leader), len(names) - 1)
        with_leader = [leader, *others[: random.randrange(2) if len(names) > 3 else 0]]
        rest = [name for name in names if name not in with_leader]
        cut_between(stage, with_leader, rest)
        for name in others:
            yield random.choice([0.0, 0.02, 0.1])
            stage.remove(leader, name)
        yield lambda: stage.leader() not in (None, *with_leader)
        newest = stage.leader()
        if newest is not None and newest != leader:
            for name in with_leader:
                yield random.choice([0.02, 0.2])
                stage.remove(newest, name)
        yield random.uniform(0.1, 1.0)
        heal_between(stage, with_leader, rest)


class CoreStage(FaultStage):
    """The processes of a core-level run."""

    def __init__(self, world: Hosts) -> None:
        self.world = world

    @property
    def now(self) -> float:
        return self.world.now

    @property
    def names(self) -> Sequence[str]:
        return list(self.world.processes)

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self.world.after(delay_s, action)

    def record(self, what: str, seconds: float | None = None) -> None:
        until_s = None if seconds is None else self.now + seconds
        self.world.trace.add(self.now, "fault", "fault", what, until_s=until_s)

    def leader(self) -> str | None:
        leader = self.world.leader()
        return leader.name if leader is not None else None

    def is_leader(self, name: str) -> bool:
        return self.world.processes[name].is_leader

    def start(self, name: str) -> None:
        if not self.world.processes[name].alive:
            self.world.start(name)

    def crash(self, name: str, *, power: bool = False) -> None:
        self.world.crash(name, power)

    def crash_soon(self, name: str, calls: int | None) -> None:
        self.world.processes[name].crash_in = calls

    def crash_now(self, name: str, *, power: bool) -> None:
        process = self.world.processes[name]
        if process.stepping:
            process.loses_power = power
            raise Crashed
        self.when_sent(name, lambda: self.crash(name, power=power))

    def freeze(self, name: str, seconds: float) -> None:
        self.world.processes[name].frozen_until = self.now + seconds

    def delay_timers(self, name: str, seconds: float) -> None:
        self.world.processes[name].timers_late_s = seconds

    def when_sent(self, name: str, action: Callable[[], None]) -> None:
        self.world.after(self.world.processes[name].step_cost, action)

    def cut(self, one: str, other: str) -> None:
        self.world.network.cut(one, other)

    def heal(self, one: str, other: str) -> None:
        self.world.network.heal(one, other)
        self.world.connect(one, other)

    def disconnect(self, one: str, other: str) -> None:
        self.world.network.disconnect(one, other)

    def delay(self, one: str, other: str, seconds: float) -> None:
        self.world.network.delay_s[one, other] = seconds

    def slow_disk(self, name: str, sync_s: tuple[float, float] | None) -> None:
        self.world.processes[name].fsync_s = sync_s or self.world.options.fsync_s

    def sleep(self, seconds: int) -> None:
        self.world.true_time.slept_ms += seconds * 1000

    def skew_clock(self, off_ms: int) -> None:
        self.world.processes["n1"].skew_ms = off_ms

    def transfer(self, target: str | None) -> None:
        leader = self.world.leader()
        if leader is not None and leader.core is not None:
            leader.core.transfer_leadership(self.now, target, lambda result: None)
            leader.wake(0.0)

    def prefer(self, name: str | None) -> None:
        self.world.preferred_node = name

    def remove(self, leader: str, name: str) -> None:
        """Ask `leader` to remove a member."""
        core = self.world.processes[leader].core
        if core is not None and core.members.get(name) is not None:
            core.change_members("removed", name, "", "", lambda result: None)
            self.world.processes[leader].wake(0.0)
