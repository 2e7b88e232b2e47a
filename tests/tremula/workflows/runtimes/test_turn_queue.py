"""Which sync steps start, and how much of their time counts, for given samples."""

import pytest

from tremula.runtime.processes.thread_meter import Sample
from tremula.workflows.runtimes.turn_queue import ROUND_S, Activity, Round, StepLoad, TurnQueue

BLOCKED = Sample(ROUND_S)
POLLING = Sample(ROUND_S, used_s=0.00005)
STARVED = Sample(ROUND_S, is_runnable=True)


class Process:
    """A hundred steps of one function."""

    def __init__(self, cores: int = 4) -> None:
        self.queue = TurnQueue[StepLoad]()
        self.queue.queued = dict.fromkeys(StepLoad() for _ in range(100))
        self.queue.admit(0)
        self._cores = cores
        self._now = 0.0

    def run(self, rounds: int, sample: Sample, *, cores_max: float = 100) -> int:
        """Give each running step this sample, or its share of it. Return how many then run."""
        for _ in range(rounds):
            self._now += ROUND_S
            running = list(self.queue.running)
            share_s = cores_max * ROUND_S / len(running)
            shared = sample._replace(
                used_s=min(sample.used_s, share_s), delayed_s=min(sample.delayed_s, share_s)
            )
            process = Round(dict.fromkeys(running, shared), ROUND_S)
            for step in running:
                self.queue.update(step, process)
            demand = sum(each.demand for each in running if each.activity is Activity.COMPUTING)
            self.queue.resize(demand, self._cores)
            self.queue.admit(self._now)
        return len(self.queue.running)


def computing(cores: float, delayed: float = 0) -> Sample:
    return Sample(ROUND_S, cores * ROUND_S, delayed * ROUND_S)


@pytest.mark.parametrize(("sample", "rounds"), [(BLOCKED, 6), (POLLING, 48)])
def test_steps_that_wait_soon_run_together(sample: Sample, rounds: int) -> None:
    """Each that turns out to wait makes way for two more."""
    assert Process().run(rounds, sample) == 100


@pytest.mark.parametrize(
    ("sample", "cores_max", "expected"),
    [
        pytest.param(computing(1), 1, 2, id="with the GIL"),
        pytest.param(computing(1), 4, 4, id="without it"),
        pytest.param(computing(0.2, delayed=0.8), 4, 2, id="on a busy machine"),
        pytest.param(STARVED, 4, 2, id="without any core"),
        pytest.param(computing(0.17), 1, 5, id="between short waits"),
    ],
)
def test_steps_that_compute_fill_the_cores(sample: Sample, cores_max: int, expected: int) -> None:
    """No more start than make use of the processor."""
    assert Process().run(300, sample, cores_max=cores_max) == expected


def test_a_step_that_ends_makes_way_for_the_oldest() -> None:
    """That needs no further sample."""
    process = Process()
    process.run(10, computing(1), cores_max=1)
    oldest = next(iter(process.queue.queued))
    process.queue.remove(next(iter(process.queue.running)))
    assert process.queue.admit(0.1) == [oldest]


def test_long_steps_are_overtaken_ever_more_rarely() -> None:
    """So nothing waits forever, and a backlog still does not run together."""
    process = Process()
    assert process.run(510, computing(1), cores_max=1) == 4
    assert process.run(1_900, computing(1), cores_max=1) == 4
    assert process.run(200, computing(1), cores_max=1) == 6


@pytest.mark.parametrize(
    ("sample", "rivals", "lost_s"),
    [
        pytest.param(computing(0.25), 3, 0.6, id="computes beside others"),
        pytest.param(computing(1), 3, 0, id="has a core of its own"),
        pytest.param(computing(0.25, delayed=0.75), 0, 0, id="spins alone on a busy machine"),
        pytest.param(BLOCKED, 3, 0, id="hangs"),
        pytest.param(POLLING, 3, 0, id="polls"),
    ],
)
def test_a_timeout_omits_only_what_other_steps_have_taken(
    sample: Sample, rivals: int, lost_s: float
) -> None:
    """These rounds last for 0.8 s."""
    step = StepLoad()
    samples = {StepLoad(): computing(0.25) for _ in range(rivals)} | {step: sample}
    for _ in range(80):
        step.update(Round(samples, ROUND_S))
    assert step.lost_s == pytest.approx(lost_s, abs=0.1)
