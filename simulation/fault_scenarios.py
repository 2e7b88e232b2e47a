"""Fault sequences that random faults almost never produce, each with random details.

Each is a *script*: a generator that `Faults.play` (faults.py) runs, and that yields a delay or a
condition to wait for. A *stage* is the interface through which faults act on the simulated nodes
(simulation/stage.py). `stage.cut(a, b)` holds back the messages from `a` to `b` until `heal`
releases them, and `stage.prefer` sends most clients to one node. An *ambush* is a fault that waits
for a node's action, such as sending a vote.
"""

from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Protocol

from simulation.stage import FaultStage
from simulation.triggered_faults import QUICK_RESTART_S, TriggeredFault

Script = Iterator[float | Callable[[], bool]]
"""Yields seconds to wait, or a condition to wait for (a few seconds at most)."""


class Faults(Protocol):
    """The fault injector that plays a script."""

    @property
    def stage(self) -> FaultStage: ...
    def arm(self, ambush: TriggeredFault, random: Random) -> None: ...
    def restart_later(self, random: Random, name: str, choices: tuple[float, ...]) -> None: ...
    def separate(self, side: list[str], breaks: bool, seconds: float) -> None: ...


def late_answers(faults: Faults, random: Random, leader: str) -> Script:
    """Delay one follower's acknowledgements over two elections, until the same node leads again
    (docs/adr/0002, defect G)."""
    stage = faults.stage
    names = list(stage.names)
    others = random.sample(stage.others(leader), len(names) - 1)
    if len(names) > 3 and random.random() < 0.5:
        yield from _acks_for_lost_entries(stage, random, leader, *others)
    else:
        yield from _acks_for_old_rounds(stage, random, leader, *others)
    stage.prefer(None)
    yield from _heal(stage, names)


def _acks_for_lost_entries(
    stage: FaultStage, random: Random, leader: str, late_follower: str, *rest: str
) -> Script:
    """Deliver acknowledgements of entries that have been overwritten since."""
    stage.cut(late_follower, leader)
    cut_between(stage, [leader, late_follower], rest)
    yield random.uniform(0.1, 0.6)  # only the leader and the late follower get these writes
    yield lambda: stage.leader() in rest
    stage.cut(leader, late_follower)
    heal_between(stage, [leader], rest)
    yield random.uniform(0.3, 1.0)  # the old leader follows; the late follower is cut off
    yield from _transfer(stage, leader)
    for name in rest[1:]:
        stage.cut(leader, name)
    stage.heal(late_follower, leader)
    yield random.uniform(0.1, 0.5)


def _acks_for_old_rounds(
    stage: FaultStage, random: Random, leader: str, late_follower: str, *rest: str
) -> Script:
    """Deliver responses to the read rounds of an earlier term."""
    stage.cut(late_follower, leader)
    yield random.uniform(0.1, 0.3)
    cut_between(stage, [leader], rest)
    yield lambda: stage.leader() not in (None, leader)
    heal_between(stage, [leader], rest)
    yield from _transfer(stage, rest[0])
    yield from _transfer(stage, leader)
    yield random.uniform(0.0, 0.2)
    cut_between(stage, [leader], (late_follower, *rest))
    stage.freeze(leader, 1.0)
    thaws_at = stage.now + 1.0
    yield lambda: stage.leader() not in (None, leader)
    stage.prefer(leader)
    yield lambda: stage.now >= thaws_at
    yield random.uniform(0.1, 0.3)
    stage.heal(late_follower, leader)
    yield random.uniform(0.1, 0.3)


def rivals(faults: Faults, random: Random, leader: str) -> Script:
    """Use slow disks to get several candidates in one term, and kill a node right after it votes.

    It must remember its vote after the restart (Fig. 2).
    """
    stage = faults.stage
    names = list(stage.names)
    for name in names:
        stage.slow_disk(name, (0.2, 0.2))
    stage.crash(leader)
    faults.restart_later(random, leader, QUICK_RESTART_S)
    for _ in range(random.choice([1, 2])):
        what = random.choice(["request_vote", "response_vote"])
        faults.arm(TriggeredFault((what,), "kill_sender", skip=random.randrange(3)), random)
    yield random.uniform(1.0, 3.0)
    for name in names:
        stage.slow_disk(name, None)


def hurried_requests(faults: Faults, random: Random, leader: str) -> Script:
    """Kill a follower each time it forwards a request to a slow leader, and restart it before the
    response. It must not mistake that for the response to its next request."""
    stage = faults.stage
    stage.slow_disk(leader, (0.25, 0.1))
    follower = random.choice(stage.others(leader))
    stage.prefer(follower)
    for _ in range(4):
        what = random.choice(["forward", "read_index"])
        faults.arm(TriggeredFault((what,), "kill_sender", follower), random)
        yield random.uniform(0.5, 1.0)  # the response arrives during the next request
    stage.prefer(None)
    stage.slow_disk(leader, None)


def deaf_leader(faults: Faults, random: Random, leader: str) -> Script:
    """Freeze and isolate the leader while the others elect a new one.

    It resumes as a leader and cannot learn that it was replaced.
    """
    stage = faults.stage
    cut_between(stage, [leader], stage.others(leader))
    frozen_s = random.choice([0.0, 1.0, 2.0])
    stage.freeze(leader, frozen_s)
    thaws_at = stage.now + frozen_s
    yield lambda: stage.leader() not in (None, leader)
    yield random.choice([0.0, 0.3])
    stage.prefer(leader)  # these clients get responses when it resumes
    yield lambda: stage.now >= thaws_at
    yield random.uniform(0.2, 1.0)
    stage.prefer(None)
    yield from _heal(stage, list(stage.names))


def stale_reader(faults: Faults, random: Random, leader: str) -> Script:
    """Send most clients to a follower that receives nothing while the others make progress."""
    stage = faults.stage
    follower = random.choice(stage.others(leader))
    stage.prefer(follower)
    for _ in range(random.choice([1, 3])):
        for name in stage.others(follower):
            stage.cut(name, follower)
        yield random.uniform(0.2, 1.0)
        yield from _heal(stage, list(stage.names))
        yield random.uniform(0.0, 0.2)
    stage.prefer(None)


def hunt(faults: Faults, random: Random) -> Script:
    """Disable each new leader as soon as it is elected, several times in a row."""
    stage = faults.stage
    for _ in range(random.choice([2, 4, 6])):
        yield lambda: stage.leader() is not None
        yield random.choice([0.0, 0.02, 0.2])
        leader = stage.leader()
        if leader is None:
            continue
        way = random.choice(["crash", "power", "isolate", "freeze"])
        if way == "isolate":
            faults.separate([leader], random.random() < 0.5, 1.5)
        elif way == "freeze":
            stage.freeze(leader, 1.5)
        else:
            stage.crash(leader, power=way == "power")
            faults.restart_later(random, leader, (0.1, 1.0))
        yield lambda victim=leader: stage.leader() != victim  # type: ignore[misc]


SCRIPTS: dict[str, Callable[[Faults, Random, str], Script]] = {
    "late_answers": late_answers,
    "rivals": rivals,
    "hurried_requests": hurried_requests,
    "deaf_leader": deaf_leader,
    "stale_reader": stale_reader,
}


def _transfer(stage: FaultStage, target: str) -> Script:
    """Ask the leader to transfer leadership to `target`, and wait for that."""
    if stage.leader() not in (None, target):
        stage.transfer(target)
    yield lambda: stage.is_leader(target)


def cut_between(stage: FaultStage, side: Sequence[str], others: Sequence[str]) -> None:
    for one in side:
        for other in others:
            stage.cut(one, other)
            stage.cut(other, one)


def heal_between(stage: FaultStage, side: Sequence[str], others: Sequence[str]) -> None:
    for one in side:
        for other in others:
            stage.heal(one, other)
            stage.heal(other, one)


def _heal(stage: FaultStage, names: list[str]) -> Script:
    for number, one in enumerate(names):
        heal_between(stage, [one], names[number + 1 :])
    yield 0.0
