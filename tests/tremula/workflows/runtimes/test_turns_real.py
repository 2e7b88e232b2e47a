"""Sync steps that compute take turns, in real threads."""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any

import pytest

from tests.harness.waiting import until, until_sync
from tests.tremula.workflows.workers import LONG, fails, working
from tremula import Run, open_asyncio_client, start_workflow, workflow
from tremula.runtime.processes.thread_meter import meter_for_this_thread
from tremula.workflows.runtimes import turn_queue, turns

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_overtaking(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow machine would otherwise let queued steps start."""
    monkeypatch.setattr(turn_queue, "_STALL_S", inf)


def compute(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(1000))


def flow_of(kind: str, step: Callable[[], Any], timeout: str = LONG, **options: Any) -> Any:
    """Return a workflow with one step, which has one attempt."""

    def blocking(run: Any) -> Any:
        return run.step("step", step, timeout=timeout, max_attempts=1)

    async def awaiting(run: Run) -> Any:
        return await run.step("step", step, timeout=timeout, max_attempts=1)

    return workflow("turns", **options)(blocking if kind == "sync" else awaiting)


def run_together(endpoint: str, function: Any, count: int) -> list[Any]:
    """Return the results of runs that an asyncio worker finds when it starts."""

    async def main() -> list[Any]:
        async with open_asyncio_client(endpoint) as client:
            handles = await client.submit_many([start_workflow(function) for _ in range(count)])
            worker = asyncio.create_task(client.work("turns", [function], concurrency=count))
            try:
                return [await each.wait(timeout=LONG) for each in handles]
            finally:
                worker.cancel()

    return asyncio.run(main())


@contextmanager
def turns_taken(function: Callable[..., Any]) -> Iterator[Callable[[], list[turns.Turn]]]:
    """Hold all turns of a function. Yield a function that lists the queued ones."""
    held: list[turns.Turn] = []
    try:
        while not held or not held[-1].is_queued:
            held.append(turns.Turn())
            held[-1].request(function)
        held.pop().end()
        yield lambda: list(turns._TURNS._queues[held[0].function_id].queued)
    finally:
        for turn in held:
            turn.end()


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_steps_that_compute_take_turns(endpoint: str, kind: str) -> None:
    """The limit here leaves room for a busy machine."""
    running: set[int] = set()

    def step() -> int:
        running.add(threading.get_ident())
        compute(0.03)
        count = len(running)
        running.remove(threading.get_ident())
        return count

    assert max(run_together(endpoint, flow_of(kind, step), 24)) <= 12


def test_steps_that_wait_and_then_compute_keep_their_timeout(endpoint: str) -> None:
    """All have started by then, and together they need more than that timeout."""
    begun = []

    def step() -> bool:
        begun.append(True)
        while len(begun) < 20:
            time.sleep(0.05)  # sleep: a step that waits
        compute(0.2)
        return True

    assert all(run_together(endpoint, flow_of("async", step, timeout="3s"), 20))


async def test_steps_that_spin_or_hang_beside_each_other_time_out(endpoint: str) -> None:
    """Sharing the processor does not stop their clocks."""

    def spin() -> None:
        compute(inf)

    def hang() -> None:
        while True:
            time.sleep(0.001)  # sleep: a step that hangs

    flows = [flow_of("async", each, "200ms", name=each.__name__) for each in (spin, hang)]
    async with working(endpoint, *flows) as client:
        for handle in await client.submit_many([start_workflow(each) for each in flows * 2]):
            await fails(handle, "TimeoutError")


@pytest.mark.parametrize("kind", ["sync", "async"])
async def test_a_queued_step_is_cancelled_without_starting(endpoint: str, kind: str) -> None:
    """Meanwhile the steps of other functions run."""
    calls = []

    def step() -> None:
        calls.append("step")

    queued = flow_of(kind, step)
    other = flow_of(kind, lambda: 1, name="other")
    async with working(endpoint, queued, other) as client:
        with turns_taken(step) as list_queued:
            handle = await client.start_workflow(queued)
            await until(list_queued)
            assert await (await client.start_workflow(other)).wait(timeout=LONG) == 1
            await handle.cancel()
            await fails(handle, "cancel")
            assert list_queued() == []
    assert calls == []


@pytest.mark.parametrize("kind", ["sync", "async"])
async def test_waiting_for_a_turn_uses_neither_timeout(endpoint: str, kind: str) -> None:
    """The run returns to its queue before that of its job ends, which costs no attempt."""
    seen: set[turns.Turn] = set()

    def step() -> int:
        return 1

    def has_come_back() -> bool:
        seen.update(list_queued())
        return len(seen) > 1

    async def awaiting(run: Run) -> int:
        return await run.step("step", step, timeout="1s", max_attempts=1)

    def blocking(run: Any) -> Any:
        return run.step("step", step, timeout="1s", max_attempts=1)

    flow = workflow("turns", timeout="5s", max_attempts=1)(blocking if kind == "sync" else awaiting)
    async with working(endpoint, flow) as client:
        with turns_taken(step) as list_queued:
            handle = await client.start_workflow(flow)
            await until(has_come_back)
        assert await handle.wait(timeout=LONG) == 1


async def test_a_stopping_worker_leaves_a_queued_step_its_only_attempt(endpoint: str) -> None:
    """The next worker runs it."""
    calls = []

    def step() -> None:
        calls.append("step")

    flow = flow_of("async", step)
    with turns_taken(step) as list_queued:
        async with working(endpoint, flow) as client:
            run_id = (await client.start_workflow(flow)).id
            await until(list_queued)
        await until(lambda: not list_queued())
    assert calls == []
    async with working(endpoint, flow) as client:
        await client.job("turns", run_id).wait(timeout=LONG)
    assert calls == ["step"]


def test_a_meter_sees_its_thread_compute() -> None:
    """Each system has its own way to measure that."""
    meter = meter_for_this_thread()
    compute(0.02)
    sample = meter.sample()
    assert sample.is_runnable
    assert sample.used_s >= 0.015


@pytest.mark.skipif(sys.platform != "linux", reason="it needs /proc")
def test_a_meter_includes_the_descendants_of_its_thread() -> None:
    """The process that computes is the child of a shell."""
    meter = meter_for_this_thread()
    script = f"{sys.executable} -c 'import time\nwhile time.process_time() < 1: pass'; exit"
    used = []
    with subprocess.Popen(["sh", "-c", script]) as shell:
        own_s = time.thread_time()
        until_sync(lambda: used.append(meter.sample().used_s) or shell.poll() is not None)
    assert sum(used) - (time.thread_time() - own_s) > 0.3
