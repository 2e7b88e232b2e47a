"""Decide when a sync step may start, and how much of its time counts (docs/adr/0119).

Only its processor time shows whether a step computes or waits, so each function has a queue whose
steps start a few at a time. A step that turns out to wait, or ends quickly, makes way for two more.
One that computes holds its *turn* until it ends or waits.

A *round* is one sample of every running step. Whoever takes the samples competes for the GIL too,
so a step that wants the GIL gets it about once in a round, however many others there are.

This module does no I/O.
"""

from collections.abc import Mapping
from enum import Enum, auto
from math import inf
from typing import Final

from tremula.runtime.processes.thread_meter import Sample

ROUND_S: Final = 0.01  # the sampler's pause between two rounds
# A step computes if it uses this much processor time within this many rounds. Each rival adds one,
# because the GIL is not fair.
_COMPUTING_S: Final = 0.01
_ROUNDS: Final = 8
_RIVAL_S: Final = 0.001  # of processor time in one round, which is more than polling takes
_TURNS_MIN: Final = 2  # so that one long step holds up no other
_UNKNOWN_MAX: Final = 32  # the steps of one function that start on the evidence of earlier ones
_FULL_LOAD: Final = 0.9  # of a core
_STALL_S: Final = 5.0  # after which further steps start beside those that hold the turns


class Activity(Enum):
    QUEUED = auto()
    UNKNOWN = auto()
    COMPUTING = auto()
    WAITING = auto()


class Round:
    """One sample of each running step of the process."""

    def __init__(self, samples: Mapping[StepLoad, Sample], elapsed_s: float) -> None:
        self.samples = samples
        # Steps that have just woken together take many rounds to prove that they compute.
        self.rivals = {
            step
            for step, sample in samples.items()
            if step.activity is Activity.COMPUTING or sample.used_s >= _RIVAL_S
        }
        # A round counts for less if a busy machine has kept the process from using its time.
        used_s = sum(each.used_s for each in samples.values())
        self.weight = min((ROUND_S + used_s) / elapsed_s, 1)


class StepLoad:
    """What the samples say of one step."""

    def __init__(self) -> None:
        self.activity = Activity.QUEUED
        self.cores = 0.0  # that it has used in the last round
        self.demand = 0.0  # the cores that it wanted, when it was last found to compute
        self.sampled_s = 0.0  # the time that its samples cover
        self._lost_s = 0.0
        self._begin_period()

    def _begin_period(self) -> None:
        """A period ends with a decision on the activity."""
        self._rounds = 0.0
        self._elapsed_s = 0.0
        self._used_s = 0.0
        self._delayed_s = 0.0
        self._maybe_lost_s = 0.0

    def update(self, process: Round) -> None:
        sample = process.samples[self]
        rivals = len(process.rivals) - (self in process.rivals)
        self.cores = sample.used_s / sample.elapsed_s
        share = 1.0 if sample.is_blocked else max(self.cores, 1 / (rivals + 1))
        self._maybe_lost_s += sample.elapsed_s * max(1 - share, 0)
        self.sampled_s += sample.elapsed_s
        self._elapsed_s += sample.elapsed_s
        self._used_s += sample.used_s
        self._delayed_s += sample.delayed_s
        if not sample.is_runnable:  # on a busy machine, it may not have had a chance
            self._rounds += process.weight
        if self._used_s >= _COMPUTING_S:
            self.activity = Activity.COMPUTING
            self.demand = (self._used_s + self._delayed_s) / self._elapsed_s
            self._lost_s += self._maybe_lost_s
            self._begin_period()
        elif sample.is_blocked or self._rounds >= _ROUNDS + rivals:
            self.activity = Activity.WAITING
            self._lost_s += self._maybe_lost_s * self._used_s / _COMPUTING_S
            self._begin_period()

    @property
    def lost_s(self) -> float:
        """How much of `sampled_s` it has lost to other steps."""
        return self._lost_s + self._maybe_lost_s


class TurnQueue[Step: StepLoad]:
    """The queued and running steps of one function."""

    def __init__(self) -> None:
        self.queued: dict[Step, None] = {}
        self.running: dict[Step, None] = {}
        self._holders: dict[Step, None] = {}  # they compute, or may do so
        self._overtaken: set[Step] = set()  # they have held their turns for too long
        self._turns = _TURNS_MIN
        self._unknown_max = 0
        self._started_at = 0.0  # the last step

    def admit(self, now: float, running_max: float = inf) -> list[Step]:
        """Return the queued steps that may start now, oldest first. Hot path."""
        admitted = []
        while self.queued and len(self.running) < running_max and self._has_turn(now):
            step = next(iter(self.queued))
            del self.queued[step]
            step.activity = Activity.UNKNOWN
            self.running[step] = None
            self._holders[step] = None
            self._started_at = now
            admitted.append(step)
        return admitted

    def _has_turn(self, now: float) -> bool:
        if len(self._holders) < self._turns:
            return True
        if len(self._holders) < self._unknown_max:
            return _count_computing(self._holders) < self._turns
        # The queued steps may be short, or the running ones may spin until they have run. Each
        # exception takes longer, or a backlog of long steps would end up running together.
        crowding = (len(self._holders) + len(self._overtaken)) / self._turns
        if now < self._started_at + _STALL_S * crowding**2:
            return False
        self._overtaken.update(self._holders)
        self._holders.clear()
        return True

    def remove(self, step: Step) -> None:
        """Forget a step that has ended, or no longer wants to start. Hot path."""
        if step in self._holders and step.activity is Activity.UNKNOWN:
            self._trust_more()
        self.queued.pop(step, None)
        self.running.pop(step, None)
        self._holders.pop(step, None)
        self._overtaken.discard(step)

    def update(self, step: Step, process: Round) -> None:
        before = step.activity
        step.update(process)
        if step.activity is before:
            return
        if step.activity is Activity.COMPUTING:
            self._unknown_max = 0
            if step not in self._overtaken:
                self._holders[step] = None
            return
        self._holders.pop(step, None)
        self._overtaken.discard(step)
        if before is Activity.UNKNOWN:
            self._trust_more()

    def _trust_more(self) -> None:
        self._unknown_max = min(max(self._unknown_max, _TURNS_MIN) + 1, _UNKNOWN_MAX)

    def resize(self, process_demand: float, cores: int) -> None:
        """Set the number of turns after a round, from the demand of all steps that compute."""
        # Code that releases the GIL uses a further core with each step, while there is one.
        parallel = min(round(sum(each.cores for each in self.running)) + 1, cores)
        # Steps that compute between short waits fill one core only together.
        interleaved = 0
        if process_demand:
            fitting = _count_computing(self._holders) * _FULL_LOAD / process_demand
            interleaved = min(int(fitting), _ROUNDS)
        self._turns = max(_TURNS_MIN, parallel, interleaved)


def _count_computing[Step: StepLoad](steps: dict[Step, None]) -> int:
    return sum(each.activity is Activity.COMPUTING for each in steps)
