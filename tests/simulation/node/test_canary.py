"""Canaries for the private parts of trio that the simulator uses, to force a review on upgrade."""

import inspect

import trio
import trio._core._run as trio_run
from trio.testing import MockClock

REVIEWED_VERSION = "0.35"


def test_trio_is_the_reviewed_version() -> None:
    """After a trio upgrade, review the internals that the simulator uses, then update the pin."""
    assert trio.__version__.startswith(REVIEWED_VERSION), (
        f"simulation/node/determinism.py was written for trio {REVIEWED_VERSION}, this is "
        f"{trio.__version__}: read `unrolled_run` again, then name the version here"
    )


def test_a_batch_of_tasks_is_ordered_by_one_generator() -> None:
    """In deterministic mode trio sorts each batch of tasks by creation and shuffles it with its own
    generator, which the seed must control."""
    source = inspect.getsource(trio_run.unrolled_run)
    assert "if _ALLOW_DETERMINISTIC_SCHEDULING:" in source
    assert "_r.shuffle(batch)" in source
    assert "task = batch.pop()" in source


def test_every_runnable_task_passes_through_the_run_queue() -> None:
    """The simulator holds back a frozen host's tasks as they are queued, and an empty queue is
    idle."""
    source = inspect.getsource(trio_run.unrolled_run)
    for line in ("if runner.runq:", "batch = list(runner.runq)", "runner.runq.clear()"):
        assert line in source
    assert "self.runq.append(task)" in inspect.getsource(trio_run.Runner.reschedule)


def test_mock_clock_has_the_expected_internals() -> None:
    """Virtual time is a number that jumps to the next deadline when no task can run."""
    clock = MockClock(autojump_threshold=0)
    before = clock._virtual_base
    clock.jump(2.5)
    assert clock._virtual_base == before + 2.5
    assert "runner.clock._autojump()" in inspect.getsource(trio_run.unrolled_run)


def test_the_run_loop_asks_its_deadlines_when_to_wake() -> None:
    """The simulator replaces them with a subclass that also has the next timer."""
    source = inspect.getsource(trio_run.unrolled_run)
    for call in ("runner.deadlines.next_deadline()", "runner.deadlines.expire(now)"):
        assert call in source
