"""The loop that drives a Raft node: when it wakes, and how it measures stalls."""

from collections.abc import Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from cluster.core.raft.engine import MARK_EVERY_S, Engine
from cluster.core.raft.log import StorageFailed
from cluster.core.raft.messages import Message
from cluster.core.raft.proposals import Proposals

HEARTBEAT_S = 0.05


class _Log:
    persisted_index = 7
    persisted_term = 3


class _Core:
    """A fake core that needs a step at every heartbeat, like a leader."""

    applied_index = 1
    term = 3
    log = _Log()

    def __init__(self) -> None:
        self.due = float("inf")
        self.all_proposed = False
        self.proposals = Proposals()
        self.new_reads = []

    def delays_append(self, now: float) -> bool:
        return False

    def has_all_proposals(self) -> bool:
        return self.all_proposed

    def deadline(self) -> float:
        return self.due


class FakeDriver:
    """A fake driver that records each step and takes a configurable time for it."""

    def __init__(self, clock: MockClock) -> None:
        self.core = _Core()
        self.noted: list[tuple[float, list[tuple[str, Message]], float]] = []
        self.takes_s = 0.0
        self.more = 0
        self.apply_at = float("inf")
        self._clock = clock

    @property
    def deadline(self) -> float:
        return self.core.due

    def step(self, now: float, arrived: Iterable[tuple[str, Message]], stalled: float) -> bool:
        self.noted.append((now, list(arrived), stalled))
        self.core.due = now + HEARTBEAT_S
        self._clock.jump(self.takes_s)
        self.more -= 1
        return self.more >= 0


@asynccontextmanager
async def running(
    steps: FakeDriver, mark: Callable[[int, int], None] = lambda term, index: None
) -> Any:
    driver: Any = steps
    engine = Engine(driver, after_step=lambda: None, mark=mark)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(engine.run)
        await trio.testing.wait_all_tasks_blocked()
        yield engine
        nursery.cancel_scope.cancel()


async def test_messages_are_processed_immediately(mock_clock: MockClock) -> None:
    """Messages are processed synchronously, and those that arrive together share one step."""
    steps = FakeDriver(mock_clock)
    async with running(steps) as engine:
        assert steps.noted == []
        engine.received("b", [{"type": "one"}, {"type": "two"}])
        engine.received("c", [{"type": "three"}])
    assert [[message["type"] for _, message in arrived] for _, arrived, _ in steps.noted] == [
        ["one", "two"],
        ["three"],
    ]


@pytest.mark.parametrize(
    ("is_alone", "all_proposed"), [(False, False), (True, False), (False, True)]
)
async def test_requests_start_immediately_if_no_more_is_expected(
    is_alone: bool, all_proposed: bool, mock_clock: MockClock
) -> None:
    """`start_requests` steps at once only if no other proposal is expected to share the step."""
    steps = FakeDriver(mock_clock)
    async with running(steps) as engine:
        steps.core.all_proposed = all_proposed
        engine.start_requests(is_alone)
        assert steps.noted == [], "nothing was proposed"
        engine.begin_requests()
        engine.propose(b"", lambda result: None)
        engine.start_requests(is_alone)
        assert len(steps.noted) == int(is_alone or all_proposed)
        await trio.testing.wait_all_tasks_blocked()
        assert len(steps.noted) == 1


async def test_a_message_after_a_stall_reports_it(mock_clock: MockClock) -> None:
    """A stall is reported by the first step after it, also if a message causes that step."""
    steps = FakeDriver(mock_clock)
    async with running(steps) as engine:
        engine.received("b", [{"type": "one"}])
        mock_clock.jump(HEARTBEAT_S + 1.0)
        engine.received("c", [{"type": "two"}])
    assert [stalled for _, _, stalled in steps.noted] == pytest.approx([0.0, 1.0])


async def test_an_idle_follower_updates_its_log_mark(mock_clock: MockClock) -> None:
    """Its timer never fires, but the mark must still reach the last entry."""
    steps, marks = FakeDriver(mock_clock), []
    async with running(steps, lambda *mark: marks.append(mark)) as engine:
        mock_clock.jump(MARK_EVERY_S)
        engine.received("b", [{"type": "echo"}])
    assert marks == [(3, 7)]


async def test_an_earlier_deadline_after_a_message_is_kept(autojump_clock: MockClock) -> None:
    """A deadline set while processing a message wakes the loop from a longer sleep."""
    steps = FakeDriver(autojump_clock)
    async with running(steps) as engine:
        engine.received("b", [{"type": "one"}])
        await trio.sleep(HEARTBEAT_S * 1.5)
    assert len(steps.noted) == 2


@pytest.mark.parametrize("put_off_at", [0.2, 0.9])
async def test_a_postponed_step_runs_at_its_new_deadline(
    put_off_at: float, autojump_clock: MockClock
) -> None:
    """A postponed step runs at its new deadline, whether or not the timer was moved."""
    steps = FakeDriver(autojump_clock)
    async with running(steps) as engine:
        engine.received("b", [{"type": "one"}])
        await trio.sleep(HEARTBEAT_S * put_off_at)
        engine.received("b", [{"type": "two"}])
        await trio.sleep(HEARTBEAT_S * 1.5)
    began = steps.noted[0][0]
    heartbeats = [(now - began) / HEARTBEAT_S for now, _, _ in steps.noted]
    assert heartbeats == pytest.approx([0.0, put_off_at, put_off_at + 1.0])


async def test_a_step_that_fails_for_a_message_stops_the_engine(mock_clock: MockClock) -> None:
    """An error in a step is raised in the engine's task, not in the task that received the
    message."""
    steps = FakeDriver(mock_clock)

    def fail(now: float, arrived: object, stalled: float) -> bool:
        raise StorageFailed("raft.db", "the disk is full")

    steps.step = fail  # type: ignore[method-assign]
    with pytest.RaisesGroup(StorageFailed):
        async with running(steps) as engine:
            engine.received("b", [{"type": "one"}])
            engine.received("b", [{"type": "two"}])
            await trio.testing.wait_all_tasks_blocked()


async def test_messages_are_queued_until_the_engine_runs(mock_clock: MockClock) -> None:
    """Messages received before the engine runs are queued, because peers do not resend them."""
    steps: Any = FakeDriver(mock_clock)
    engine = Engine(steps, after_step=lambda: None, mark=lambda term, index: None)
    engine.received("b", [{"type": "one"}])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(engine.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [arrived for _, arrived, _ in steps.noted] == [[("b", {"type": "one"})]]


async def test_messages_are_ignored_after_the_engine_stops(mock_clock: MockClock) -> None:
    """Messages received after the engine stops are ignored, because its files may be closed."""
    steps = FakeDriver(mock_clock)
    async with running(steps) as engine:
        pass
    engine.received("b", [{"type": "one"}])
    assert steps.noted == []


async def test_the_engine_steps_while_there_is_work(mock_clock: MockClock) -> None:
    """The engine keeps stepping without a delay while the driver has more work."""
    steps = FakeDriver(mock_clock)
    steps.more = 5
    async with running(steps) as engine:
        engine.wake()
        await trio.testing.wait_all_tasks_blocked()
    assert len(steps.noted) == 6


async def test_a_deadline_wakes_the_engine(autojump_clock: MockClock) -> None:
    """The engine steps at each of the core's deadlines and reports no stall."""
    steps = FakeDriver(autojump_clock)
    steps.core.due = trio.current_time() + HEARTBEAT_S
    async with running(steps):
        await trio.sleep(HEARTBEAT_S * 10.5)
    assert len(steps.noted) == 10
    assert [stalled for _, _, stalled in steps.noted] == pytest.approx([0.0] * 10)


async def test_a_slow_step_counts_once_as_a_stall(autojump_clock: MockClock) -> None:
    """A slow step is not counted again for the late heartbeat, or dead peers would go unnoticed."""
    steps = FakeDriver(autojump_clock)
    steps.takes_s = 0.3
    async with running(steps) as engine:
        engine.wake()
        await trio.sleep(2.0)
    assert [stalled for _, _, stalled in steps.noted][1:4] == pytest.approx([0.3] * 3)


async def test_oversleeping_is_a_stall(mock_clock: MockClock) -> None:
    """A process that was stopped reports the time past its deadline as a stall."""
    steps = FakeDriver(mock_clock)
    async with running(steps) as engine:
        engine.wake()
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(10.0)
        await trio.testing.wait_all_tasks_blocked()
        assert engine.stalled_s == pytest.approx(10.0 - HEARTBEAT_S)
    assert steps.noted[1][2] == pytest.approx(10.0 - HEARTBEAT_S)


async def test_the_log_mark_is_updated_periodically(autojump_clock: MockClock) -> None:
    """The log mark is updated periodically, not at every step."""
    marks: list[tuple[int, int]] = []
    steps = FakeDriver(autojump_clock)
    async with running(steps, lambda term, index: marks.append((term, index))) as engine:
        engine.wake()
        await trio.sleep(1.01)
    assert set(marks) == {(3, 7)}
    assert len(marks) < len(steps.noted) / 1.5
