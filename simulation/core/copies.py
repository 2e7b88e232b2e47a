"""Data directories that are moved to new disks, or replaced by an old copy (ADR 0085).

An old copy has forgotten entries, terms and votes. At most one is unconfirmed at a time, because an
entry is lost if all nodes that had it forget it.

A node that starts from a copy is *unconfirmed* (`is_copy`) until a leader has confirmed it. The two
public functions are fault *scripts*: generators that yield a delay or a condition to wait for. A
*stage* is the interface through which faults act on the simulated nodes (simulation/stage.py).
"""

from copy import deepcopy
from random import Random
from typing import NamedTuple

from simulation.core.disk import DurableLog
from simulation.core.hosts import Hosts
from simulation.core.process import Process
from simulation.core.toy import ToyState
from simulation.fault_scenarios import Script, cut_between, heal_between
from simulation.stage import FaultStage


class _Copy(NamedTuple):
    log: DurableLog
    state: ToyState


def move_disks(world: Hosts, stage: FaultStage, random: Random) -> Script:
    """Move some or all nodes to new disks at once. They lose nothing, but cannot know that."""
    names = random.sample(list(stage.names), random.choice([1, 2, len(stage.names)]))
    for name in names:
        stage.crash(name)
        world.processes[name].is_copy = True
    stage.record(f"{' '.join(names)} move to new disks")
    for name in names:
        yield random.choice([0.0, 0.05, 0.5])
        stage.start(name)


def restore_old_copy(world: Hosts, stage: FaultStage, random: Random) -> Script:
    """Let a node forget committed entries, and then meet only nodes that never had them.

    1. Cut off a minority, and copy the directory of the `victim`, a node of the majority.
    2. Let the victim and the other nodes of the majority (`witnesses`) commit more entries.
    3. Restart the victim from the copy. Connect it only to the minority, which may include a
       deposed leader.
    4. Heal all links.
    """
    names = random.sample(list(stage.names), len(stage.names))
    if random.random() < 0.5:
        names.sort(key=lambda name: not stage.is_leader(name))
    minority, (victim, *witnesses) = names[: len(names) // 2], names[len(names) // 2 :]
    cut_between(stage, minority, [victim, *witnesses])
    frozen = [name for name in minority if stage.is_leader(name)]
    for name in frozen:
        stage.freeze(name, 3.0)
    process = world.processes[victim]
    stage.crash(victim)
    copy = deepcopy(_Copy(process.durable_log, process.state))
    stage.start(victim)
    yield lambda: stage.leader() not in (None, *minority)
    yield random.uniform(0.1, 0.6)
    if not any(each.is_copy for each in world.processes.values()):
        cut_between(stage, witnesses, [victim])
        _restore(world, stage, process, copy)
        heal_between(stage, minority, [victim])
        for name in frozen:
            stage.freeze(name, 0.0)
            world.processes[name].wake(0.0)
            stage.prefer(name)
        yield random.uniform(0.5, 2.0)
    stage.prefer(None)
    for name in names:
        heal_between(stage, [name], stage.others(name))


def _restore(world: Hosts, stage: FaultStage, process: Process, copy: _Copy) -> None:
    stage.crash(process.name)
    # No protocol survives a node that still counts on a forgotten vote or acknowledgement.
    relying = [each.name for each in world.processes.values() if _relies(each, process.name, copy)]
    for name in relying:
        stage.crash(name)
    stage.record(f"{process.name} starts from an old copy")
    process.durable_log = world.durable_logs[process.uid] = copy.log
    process.state, process.is_copy = copy.state, True
    world.invariants.forget_votes(process.uid, copy.log.term)
    for name in (process.name, *relying):
        stage.start(name)


def _relies(process: Process, name: str, copy: _Copy) -> bool:
    """Return whether `process` may count on a vote or an entry that the copy of `name` lacks."""
    core = process.core
    if core is None or not core.is_leader:
        return core is not None and core.is_candidate
    progress = core.progress()[name]
    index = progress.next - 1 if progress.connected else progress.match
    sent = core.log.get(max(index, core.log.first.index))
    return sent is not None and not copy.log.holds(sent.index, sent.term)
