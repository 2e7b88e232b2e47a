"""The fault stage for whole nodes, and the faults that only they have, such as disk errors.

`NodeStage` lets the shared faults of simulation/faults.py act on simulated machines, their disks
and their links. `NodeFaults` adds more kinds. The base class injects a fault of kind `x` by calling
the method `_x`. Only the first node's clock is made to jump or drift.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Protocol

import trio

from simulation.fault_scenarios import Script
from simulation.faults import CONDITION_TIMEOUT_S, Faults
from simulation.node.lasting_faults import LASTING_KINDS, LastingFaults
from simulation.node.machine import Infrastructure, Machine
from simulation.options import Options
from simulation.stage import FaultStage
from simulation.trace import Trace
from simulation.triggered_faults import TRIGGERS

_WIRE_MARKERS = [(what, b"\xa4type" + _packed) for whats in TRIGGERS.values() for what in whats
                for _packed in [bytes([0xA0 | len(what)]) + what.encode()]]  # fmt: skip
"""Each message type with the msgpack bytes of `"type": TYPE`, to find it without decoding."""


class NodeFaults(Faults):
    KINDS = (
        *Faults.KINDS,
        "stop",
        "rolling",
        "full_disk",
        "no_files",
        "failing_sync",
        "rot",
        "drift",
        "put_right",
        "absence",
        "reload",
        "move",
        "late_timers",
    )

    stage: NodeStage

    def heal_all(self) -> None:
        self.stage.lasting_faults.stop()
        super().heal_all()
        self._correct_clocks_when_stable(self.stage.after)

    def heal_only(self, names: Sequence[str]) -> None:
        for name in names:
            self.stage.full_disk(name, False)
            self.stage.no_files(name, False)
            self.stage.failing_sync(name, False)
            self.stage.delay_timers(name, 0.0)  # workloads check punctuality after the faults
        super().heal_only(names)

    def _strike(self, kind: str, random: Random, victim: str) -> None:
        if kind in LASTING_KINDS:  # not in `KINDS`, so a schedule has them only on request
            self.stage.lasting_faults.inject(kind, random, victim)
        else:
            super()._strike(kind, random, victim)

    def _late_timers(self, random: Random, victim: str) -> None:
        super()._late_timers(random, victim)
        for name in self.stage.names:
            self.later(3.0, partial(self.stage.delay_timers, name, 0.0))

    def _stop(self, random: Random, victim: str) -> None:
        """Send SIGTERM, and restart the node after a while."""
        self.stage.stop(victim)
        self.restart_later(random, victim)

    def _rolling(self, random: Random, victim: str) -> None:
        """Stop and restart the nodes one at a time, as in an upgrade."""
        names = random.sample(list(self.stage.names), len(self.stage.names))
        for turn, name in enumerate(names):
            self.later(turn * 1.5, partial(self.stage.stop, name))
            self.later(turn * 1.5 + 0.5, partial(self.stage.start, name))

    def _reload(self, random: Random, victim: str) -> None:
        """Reload a node's hooks, as on SIGHUP."""
        self.stage.reload(victim)

    def _move(self, random: Random, victim: str) -> None:
        """Kill some nodes and restart them at other addresses.

        One node that stays is enough for them to find each other. If all move, or the cluster was
        not settled, their configuration files are corrected.
        """
        names = list(self.stage.names)
        moving = random.sample(names, random.randint(1, len(names)))
        is_known = len(moving) < len(names) and self.stage.is_settled()
        if not is_known:
            moving = names
        for name in moving:
            self.stage.crash(name)
        self.stage.move(moving, corrected=not is_known)
        for name in moving:
            self.restart_later(random, name)

    def _full_disk(self, random: Random, victim: str) -> None:
        """Fill a node's disk, so that it exits on every start until there is space again."""
        self.stage.full_disk(victim, True)
        until = random.choice([0.3, 2.0])
        self.later(until, partial(self.stage.full_disk, victim, False))
        self.later(until + 0.1, partial(self.stage.start, victim))

    def _no_files(self, random: Random, victim: str) -> None:
        """Keep a running node from opening databases for a while."""
        self.stage.no_files(victim, True)
        self.later(random.choice([1.0, 5.0]), partial(self.stage.no_files, victim, False))

    def _failing_sync(self, random: Random, victim: str) -> None:
        """Fail one fsync, after which its data may not be trusted (fsyncgate)."""
        self.stage.failing_sync(victim, True)
        self.later(2.0, partial(self.stage.start, victim))

    def _rot(self, random: Random, victim: str) -> None:
        """Corrupt a byte while a node is down. Only one disk at a time, so a majority survives."""
        if self.stage.can_lose_disk(victim):
            self.stage.corrupt_byte(victim, random)
            self.restart_later(random, victim)

    def _drift(self, random: Random, victim: str) -> None:
        """Make the first node's wall clock run fast or slow."""
        self.stage.drift(random.choice([-500.0, -1.0, 1.0, 500.0]))

    def _put_right(self, random: Random, victim: str) -> None:
        """Correct the clocks of all machines, as NTP would."""
        self._correct_clocks_when_stable(self.later)

    def _correct_clocks_when_stable(
        self, later: Callable[[float, Callable[[], None]], None]
    ) -> None:
        """Correct the clocks once all nodes follow a leader.

        Without a leader, a clock change cannot be distinguished from elapsed time.
        """
        if self.stage.has_common_leader():
            self.stage.correct_clocks()
        else:
            later(0.2, partial(self._correct_clocks_when_stable, later))

    def _absence(self, random: Random, victim: str) -> None:
        self.play(self._expire_membership(random, victim))

    def _expire_membership(self, random: Random, name: str) -> Script:
        """Stop or isolate a node until its handlers' groups have expired its membership.

        It then returns with its in-flight events, which other nodes have only just started.
        """
        stage = self.stage
        others = stage.others(name)
        way = random.choice(["stopped", "alone", "mute"])
        if way == "stopped":
            stage.freeze(name, 2 * CONDITION_TIMEOUT_S)
        elif way == "alone":
            self.separate([name], random.random() < 0.3, 2 * CONDITION_TIMEOUT_S)
        else:  # it still receives, and keeps working as long as it may
            for other in others:
                stage.cut(name, other)
        yield lambda: not stage.is_member(name)
        yield random.choice([0.0, 0.02, 0.2])
        if way == "stopped":
            stage.freeze(name, 0.0)
        self.heal_pairs([(name, other) for other in others])
        yield random.choice([0.0, 1.0])


class FaultTarget(Protocol):
    """The machines of a run, as faults see them."""

    faults: NodeFaults
    preferred_node: str | None
    initial_members: list[str]
    is_changing_members: bool
    machines: dict[str, Machine]
    options: Options
    site: Infrastructure
    trace: Trace

    def guard(self, action: Callable[[], None]) -> None: ...
    def leader(self) -> Machine | None: ...
    def record(self, who: str, what: str) -> None: ...


class NodeStage(FaultStage):
    """The machines of a node-level run."""

    def __init__(self, world: FaultTarget) -> None:
        self._world = world
        self.lasting_faults = LastingFaults(self, lambda: world.site.links)

    @property
    def now(self) -> float:
        return trio.current_time()

    @property
    def names(self) -> Sequence[str]:
        return list(self._world.machines)

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._world.site.scheduler.after(delay_s, partial(self._world.guard, action))

    def record(self, what: str, seconds: float | None = None) -> None:
        until_s = None if seconds is None else self.now + seconds
        self._world.trace.add(self.now, "fault", "fault", what, until_s=until_s)

    def leader(self) -> str | None:
        machine = self._world.leader()
        return machine.name if machine is not None else None

    def is_leader(self, name: str) -> bool:
        return self._world.machines[name].is_leader

    # --- processes ---

    def start(self, name: str) -> None:
        self._world.machines[name].start()

    def crash(self, name: str, *, power: bool = False) -> None:
        machine = self._world.machines[name]
        if machine.is_connected:
            self._world.record(name, "power loss" if power else "kill -9")
        machine.crash(power=power)

    def crash_soon(self, name: str, calls: int | None) -> None:
        self._world.machines[name].crash_in = calls

    def crash_now(self, name: str, *, power: bool) -> None:
        self.crash(name, power=power)

    def is_settled(self) -> bool:
        """Return whether all nodes are up, and their configuration has every member's address."""
        machines, now = self._world.machines.values(), self._world.site.addresses.current
        return all(
            machine.is_up
            and machine.has_core
            and machine.core.leader is not None
            and all(now[member.name] == member.address for member in machine.core.members.members)
            for machine in machines
        )

    def move(self, names: Sequence[str], *, corrected: bool) -> None:
        """Give nodes new peer addresses for their next start; `corrected` updates all files."""
        places = self._world.site.addresses
        for name in names:
            places.move(name)
        if corrected:
            places.configured.update(places.current)
        self._world.record("fault", f"{', '.join(names)} move{', as files say' * corrected}")

    def stop(self, name: str) -> None:
        self._world.record(name, "SIGTERM")
        self._world.machines[name].stop()

    def reload(self, name: str) -> None:
        self._world.record(name, "SIGHUP")
        self._world.machines[name].reload()

    def freeze(self, name: str, seconds: float) -> None:
        self._world.site.scheduler.resume(name)
        if seconds:
            self.record(f"{name} is frozen", seconds)
            self._world.site.scheduler.stall(name, seconds)
        self._world.machines[name].frozen_until_s = self.now + seconds

    def delay_timers(self, name: str, seconds: float) -> None:
        self._world.site.scheduler.delay_timers(name, seconds)

    def when_sent(self, name: str, action: Callable[[], None]) -> None:
        self.after(0.0, action)

    def is_member(self, name: str) -> bool:
        """Return whether the node still has a session in its handlers' groups."""
        leader = self._world.leader()
        if leader is None or leader.node is None or not leader.is_up or leader.name == name:
            return True
        found = leader.node.machine.connection.execute(
            "SELECT count(*) FROM group_sessions WHERE member GLOB ?", (f"{name}/*",)
        )
        return bool(found.get)

    # --- links ---

    def cut(self, one: str, other: str) -> None:
        links = self._world.site.links
        links.set_cut({*links.cut, (one, other)})

    def heal(self, one: str, other: str) -> None:
        links = self._world.site.links
        links.set_cut(links.cut.keys() - {(one, other)})

    def disconnect(self, one: str, other: str) -> None:
        self._world.site.links.disconnect(one, other)

    def delay(self, one: str, other: str, seconds: float) -> None:
        self._world.site.links.delay_s[one, other] = seconds

    # --- disks and clocks ---

    def slow_disk(self, name: str, sync_s: tuple[float, float] | None) -> None:
        self._world.machines[name].disk.sync_s = sync_s or self._world.options.fsync_s

    def full_disk(self, name: str, is_full: bool) -> None:
        """Set whether writes that grow a file fail."""
        machine = self._world.machines[name]
        machine.disk.full = is_full
        machine.may_fail = machine.may_fail or is_full

    def no_files(self, name: str, are_out: bool) -> None:
        """Set whether the node's process is at its limit of open files."""
        machine = self._world.machines[name]
        if not are_out:
            machine.disk.files_max = None
        elif machine.node is not None and machine.node.readiness_problem() is None:
            machine.disk.run_out_of_files()

    def failing_sync(self, name: str, fails: bool) -> None:
        """Set whether the node's next sync fails."""
        machine = self._world.machines[name]
        machine.disk.sync_fails = "once" if fails else "never"
        machine.may_fail = machine.may_fail or fails

    def can_lose_disk(self, name: str) -> bool:
        """Return whether the cluster can afford to lose this voter's disk now."""
        machines, leader = self._world.machines, self._world.leader()
        if leader is None or any(m.is_corrupt or m.is_damaged for m in machines.values()):
            return False
        voters = leader.core.members.voters
        return name in voters and len(voters) >= 3 and not self._world.is_changing_members

    def corrupt_byte(self, name: str, random: Random) -> None:
        """Kill the node and corrupt one byte on its disk."""
        self._world.record(name, "kill -9, and a byte on its disk is corrupted")
        self._world.machines[name].corrupt_byte(random)

    def drift(self, ms_per_s: float) -> None:
        """Set the drift of the first node's wall clock."""
        self._world.machines[self._world.initial_members[0]].clock_drift_ms_per_s = ms_per_s

    def sleep(self, seconds: int) -> None:
        self._world.site.observer.true_time.slept_ms += seconds * 1000

    def has_common_leader(self) -> bool:
        """Whether all members run and follow the same leader."""
        leader = self._world.leader()
        if leader is None:
            return False
        members = (self._world.machines[member.name] for member in leader.core.members.members)
        return all(m.is_up and m.has_core and m.core.leader == leader.name for m in members)

    def correct_clocks(self) -> None:
        """Correct all wall clocks."""
        self.record("all clocks are corrected")
        self._world.site.observer.true_time.off_ms = 0
        for machine in self._world.machines.values():
            machine.clock_off_ms, machine.clock_drift_ms_per_s = 0, 0.0

    def skew_clock(self, off_ms: int) -> None:
        self._world.machines[self._world.initial_members[0]].clock_off_ms = off_ms

    # --- requests ---

    def transfer(self, target: str | None) -> None:
        leader = self._world.leader()
        if leader is not None:
            leader.core.transfer_leadership(self.now, target, lambda result: None)

    def prefer(self, name: str | None) -> None:
        self._world.preferred_node = name

    # --- what nodes do ---

    def on_send(self, host: str, peer: str, data: bytes, arrival_s: float) -> None:
        """Record bytes that leave a host, which may trigger a waiting fault. Hot path."""
        world = self._world
        if world.trace.keeps_messages:
            what = _message_type(data) or f"bytes {len(data)}"
            world.trace.add(self.now, host, "message", what, peer, arrival_s)
        if not world.faults.has_armed_faults or host not in world.machines:
            return
        moment = _message_type(data) if peer in world.machines else "answer"
        if moment is not None:
            world.faults.on_action(host, moment, peer)


def _message_type(data: bytes) -> str | None:
    """Return the type of the first peer message in `data`."""
    return next((what for what, mark in _WIRE_MARKERS if mark in data), None)
