"""Task groups, `gather`, timeouts and cancellation: a replay sees what the first attempt saw."""

import asyncio
import threading
import time
from contextlib import suppress
from typing import Any

import pytest
import trio

import tremula
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, fails, run_on_asyncio, states, suspended, working
from tremula import BlockingRun, GiveUp, Run, RunCancelled, StepFailed, current_step, put, workflow


async def replay_thrice(run: Run) -> None:
    for _ in range(3):
        await run.sleep("nap", "1ms")


async def final_states(handle: Any) -> dict[str, str]:
    await handle.wait(timeout=LONG)
    return await states(handle)


def work_until_cancelled(calls: list[str], started: threading.Event | None = None) -> Any:
    calls.append("hotel")
    if started is not None:
        started.set()
    while not current_step().cancelled:
        time.sleep(0.01)  # sleep: a slow step
    calls.append("hotel ended")
    return put("never", "")


@pytest.mark.parametrize("how", ["group", "timeout", "wait_for", "cancel"])
def test_an_interrupted_step_never_starts_again(endpoint: str, how: str) -> None:
    """It is recorded, and its thread has ended before the compensation starts."""
    calls: list[str] = []
    started = threading.Event()

    def flight() -> None:
        started.wait()
        raise GiveUp("full")

    @workflow(f"interrupt-{how}")
    async def trip(run: Run) -> None:
        hotel = run.step("hotel", lambda: work_until_cancelled(calls, started))
        try:
            if how == "group":
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(hotel)
                    tasks.create_task(run.step("flight", flight))
            elif how == "timeout":
                async with asyncio.timeout(0.05):
                    await hotel
            else:
                task = asyncio.create_task(hotel)
                await run.step("started", started.wait)
                if how == "cancel":
                    task.cancel()
                    raise TimeoutError
                await asyncio.wait_for(task, 0.05)
        except* StepFailed, TimeoutError:
            await run.step("undo", calls.append, "undo")
        await replay_thrice(run)

    assert run_on_asyncio(endpoint, trip, final_states)["hotel"] == "interrupted"
    assert calls == ["hotel", "hotel ended", "undo"]


async def test_a_nursery_replays_how_far_each_branch_came(endpoint: str) -> None:
    """The failure is raised only after the outcomes that preceded it."""
    calls: list[str] = []
    started = trio.Event()

    async def hotel() -> None:
        calls.append("hotel")
        started.set()
        await trio.sleep_forever()

    async def flight() -> None:
        await started.wait()
        raise GiveUp("full")

    @workflow("nursery")
    async def trip(run: Run) -> list[int]:
        booked = []

        async def book() -> None:
            for number in range(5):
                booked.append(await run.step("car", abs, number))
            await run.step("hotel", hotel)

        with pytest.RaisesGroup(StepFailed):
            async with trio.open_nursery() as tasks:
                tasks.start_soon(book)
                await run.step("flight", flight)
        await replay_thrice(run)
        return booked

    async with working(endpoint, trip) as client:
        assert await (await client.start_workflow(trip)).wait(timeout=LONG) == [0, 1, 2, 3, 4]
    assert calls == ["hotel"]


def test_the_orphans_of_a_gather_end_before_the_compensation(endpoint: str) -> None:
    """A running step finishes. Retries and further steps do not start."""
    calls: list[str] = []
    handling = asyncio.Event()

    async def hotel() -> None:
        await handling.wait()
        await asyncio.sleep(0.05)  # sleep: a slow step
        calls.append("hotel ended")

    @workflow("orphans")
    async def trip(run: Run) -> None:
        async def stay() -> None:
            await run.step("hotel", hotel)
            await run.step("breakfast", calls.append, "breakfast")

        try:
            retried = run.step("car", int, "x", backoff=["1h"])
            await asyncio.gather(stay(), retried, run.step("flight", int, "x", max_attempts=1))
        except StepFailed:
            handling.set()
            await run.step("undo", calls.append, "undo")
        await replay_thrice(run)

    found = run_on_asyncio(endpoint, trip, final_states)
    assert calls == ["hotel ended", "undo"]
    assert found["hotel"] == "completed"
    assert found["car"] == found["breakfast"] == "interrupted"


def test_a_race_has_the_same_winner_in_each_replay(endpoint: str) -> None:
    """Outcomes come in their recorded order, and not in that of the calls."""

    gates = [asyncio.Event() for _ in range(4)]

    async def pass_gate(number: int) -> int:
        await gates[number].wait()
        return number

    @workflow("race")
    async def flow(run: Run) -> list[int]:
        order = []
        gates[-1].set()
        for first in asyncio.as_completed([run.step("s", pass_gate, n) for n in range(4)]):
            order.append(await first)
            gates[order[-1] - 1].set()
        await replay_thrice(run)
        return order

    assert run_on_asyncio(endpoint, flow) == [3, 2, 1, 0]


@pytest.mark.parametrize("how", ["gather", "return_exceptions", "group"])
def test_a_cancellation_reaches_every_branch(endpoint: str, how: str) -> None:
    """Running steps are stopped, and a branch that waits for a semaphore does not start."""
    calls: list[str] = []
    both_reserve = asyncio.Barrier(3)

    async def reserve() -> tremula.Effect:
        with suppress(asyncio.CancelledError):
            await both_reserve.wait()
            await asyncio.Event().wait()
        calls.append("notified")
        return put(f"reserved/{how}", "")

    @workflow(f"cancel-{how}")
    async def flow(run: Run) -> None:
        slots = asyncio.Semaphore(2)

        async def branch(name: str) -> None:
            async with slots:
                await run.step(f"reserve {name}", reserve)
                await run.step(f"ship {name}", calls.append, "ship")

        try:
            if how == "group":
                async with asyncio.TaskGroup() as tasks:
                    for name in "abc":
                        tasks.create_task(branch(name))
            results = await asyncio.gather(*map(branch, "abc"), return_exceptions=how != "gather")
            raise results[0]
        except* RunCancelled:
            await replay_thrice(run)
            await run.step("undo", calls.append, "undo")
            raise

    async def cancel(handle: Any) -> None:
        await both_reserve.wait()
        await handle.cancel()
        await fails(handle, "cancelled")

    run_on_asyncio(endpoint, flow, cancel)
    assert calls == ["notified", "notified", "undo"]
    with tremula.open_client(endpoint) as client:
        assert client.get(f"reserved/{how}") is None


async def test_each_branch_of_a_nursery_finishes_its_cleanup(endpoint: str) -> None:
    """The first branch to end does not interrupt the compensation of the others."""
    calls: list[str] = []

    @workflow("each-cleanup")
    async def flow(run: Run) -> None:
        async def branch(name: str) -> None:
            try:
                await run.wait_for_signal(name)
            except RunCancelled:
                for letter in name:
                    await run.sleep(f"before {letter}", "1ms")
                    await run.step(letter, calls.append, letter)
                raise

        async with trio.open_nursery() as tasks:
            tasks.start_soon(branch, "a")
            tasks.start_soon(branch, "bcd")

    async with working(endpoint, flow) as client:
        await suspended(handle := await client.start_workflow(flow))
        await handle.cancel()
        await fails(handle, "cancelled")
    assert sorted(calls) == list("abcd")


async def test_a_sync_step_sees_the_cancellation(endpoint: str) -> None:
    """`current_step().cancelled` needs no event loop."""
    calls: list[str] = []

    @workflow("sync-cancel")
    def flow(run: BlockingRun) -> None:
        run.step("hotel", work_until_cancelled, calls)

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await until(lambda: calls)
        await handle.cancel()
        await fails(handle, "cancelled")


async def test_a_step_sees_the_cancellation_in_the_context(endpoint: str) -> None:
    """A compensation does not, or it would stop too."""
    seen: list[bool] = []

    def export(job: tremula.JobContext) -> None:
        seen.append(job.cancelled)
        while not job.cancelled:
            time.sleep(0.01)  # sleep: a slow step

    @workflow("context-cancel")
    async def flow(run: Run) -> None:
        try:
            await run.step("export", export, run.context)
        finally:
            await run.step("undo", lambda: seen.append(run.context.cancelled))

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await until(lambda: seen)
        await handle.cancel()
        await fails(handle, "cancelled")
    assert seen == [False, False]


def test_a_timer_of_the_loop_works_or_is_reported(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A short one fires, and the signal goes to the next wait. A long one suspends the run."""
    timed_out = asyncio.Event()

    @workflow("timers")
    async def flow(run: Run) -> Any:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(run.wait_for_signal("go"), 0.1)
        timed_out.set()
        async with asyncio.timeout(3_600):
            return (await run.wait_for_signal("go")).content()

    async def signal(handle: Any) -> None:
        await timed_out.wait()
        while not (timeline := await handle.timeline())["is_waiting"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)  # sleep: `until` polls only under trio
        assert "timeout=" in timeline["entries"][-1]["warning"]
        await handle.signal("go", 7)
        assert await handle.wait(timeout=LONG) == 7

    run_on_asyncio(endpoint, flow, signal)
    assert "timeout=" in caplog.text


async def test_a_retry_repeats_what_the_failure_interrupted(endpoint: str) -> None:
    """Without a compensation, the whole nursery continues, with its child."""
    repaired, started = trio.Event(), trio.Event()

    async def hotel() -> None:
        started.set()
        await repaired.wait()

    async def flight() -> None:
        await started.wait()
        if not repaired.is_set():
            raise GiveUp("full")

    @workflow("retry-nursery")
    async def car(run: Run) -> None:
        await run.step("rent", repaired.wait)

    @workflow("retry-nursery")
    async def trip(run: Run) -> None:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(run.child, "car", car)
            tasks.start_soon(run.step, "hotel", hotel)
            tasks.start_soon(run.step, "flight", flight)

    async with working(endpoint, trip, car) as client:
        await fails(handle := await client.start_workflow(trip), "full")
        repaired.set()
        await handle.retry()
        assert set((await final_states(handle)).values()) == {"completed"}


@pytest.mark.slow
async def test_trio_tasks_get_the_same_items_in_each_replay(endpoint: str) -> None:
    """trio's random order would pay one person twice and another never."""
    paid: list[int] = []

    @workflow("shuffle", strict_replay=True)
    async def flow(run: Run) -> None:
        send, receive = trio.open_memory_channel[int](0)

        async def pay(name: str) -> None:
            async for person in receive:
                await run.sleep(f"pause {name}", "1ms")
                await run.step(f"pay {name}", paid.append, person)

        async with trio.open_nursery() as tasks, send:
            for name in "abc":
                tasks.start_soon(pay, name)
            for person in range(9):
                await send.send(person)
        await replay_thrice(run)

    async with working(endpoint, flow) as client:
        await (await client.start_workflow(flow)).wait(timeout=LONG)
    assert sorted(paid) == list(range(9))


def test_a_cancellation_spares_a_running_compensation(endpoint: str) -> None:
    """Its helper tasks and retries continue, as does a step that is not cancellable."""
    calls: list[str] = []
    refunding, cancelled = asyncio.Event(), asyncio.Event()

    async def refund() -> None:
        refunding.set()
        await cancelled.wait()
        calls.append("refund")
        if current_step().attempt == 1:
            raise OSError

    @workflow("spared")
    async def flow(run: Run) -> None:
        async def undo() -> None:
            await run.step("refund", refund, backoff=["200ms"])

        try:
            await run.step("ship", int, "x", max_attempts=1)
        except StepFailed:
            await asyncio.gather(undo())
        await run.step("release", calls.append, "release", cancellable=False)
        await run.step("next", calls.append, "next")

    async def cancel(handle: Any) -> None:
        await refunding.wait()
        await handle.cancel()
        cancelled.set()
        await fails(handle, "cancelled")

    run_on_asyncio(endpoint, flow, cancel)
    assert calls == ["refund", "refund", "release"]


@pytest.mark.slow
def test_a_cancellation_reaches_a_function_that_awaits_an_event(endpoint: str) -> None:
    """Only a background task has a call that the cluster can cancel."""
    calls: list[str] = []

    @workflow("condition", deadline="1ms")
    async def flow(run: Run) -> None:
        approved = asyncio.Event()
        listener = asyncio.create_task(run.wait_for_signal("approve"))
        listener.add_done_callback(lambda task: task.exception() or approved.set())
        try:
            await approved.wait()
        except RunCancelled:
            await run.step("clean", calls.append, "clean")
            raise

    run_on_asyncio(endpoint, flow, lambda handle: fails(handle, "cancelled"))
    assert calls == ["clean"]


async def test_a_retried_step_keeps_its_place_among_the_outcomes(endpoint: str) -> None:
    """Its entry precedes all branches, but its result follows one."""
    repaired, approved = trio.Event(), trio.Event()

    async def flight() -> None:
        if not repaired.is_set():
            raise GiveUp("full")
        await approved.wait()

    @workflow("retried-order")
    async def trip(run: Run) -> list[str]:
        order = []

        async def approval() -> None:
            await run.step("approve", repaired.wait)
            order.append("approval")
            approved.set()

        async with trio.open_nursery() as tasks:
            tasks.start_soon(approval)
            await run.step("flight", flight)
            order.append("flight")
        await replay_thrice(run)
        return order

    async with working(endpoint, trip) as client:
        await fails(handle := await client.start_workflow(trip), "full")
        repaired.set()
        await handle.retry()
        assert await handle.wait(timeout=LONG) == ["approval", "flight"]


@pytest.mark.slow
async def test_a_timer_that_fires_while_a_wait_is_recorded_is_not_lost(endpoint: str) -> None:
    """The run must not be suspended between the timer and the cancellation that it causes."""

    @workflow("early-timer")
    async def flow(run: Run) -> None:
        for number in range(20):
            await run.step("next", abs, number)  # records the previous interruption
            with trio.move_on_after(0.0002):
                await run.wait_for_signal("never")

    async with working(endpoint, flow) as client:
        await (await client.start_workflow(flow)).wait(timeout=LONG)


@pytest.mark.parametrize("is_sync", [False, True])
async def test_progress_returns_the_cancellation(endpoint: str, is_sync: bool) -> None:
    """The step has no other way to end."""
    reports: list[int] = []

    def export(job: tremula.JobContext) -> None:
        while job.progress(1):
            reports.append(1)
            time.sleep(0.01)  # sleep: a slow step

    def sync_flow(run: BlockingRun) -> None:
        run.step("export", export, run.context)

    async def async_flow(run: Run) -> None:
        await run.step("export", export, run.context)

    flow = workflow(f"progress-cancel-{is_sync:d}")(sync_flow if is_sync else async_flow)
    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await until(lambda: reports)
        await handle.cancel()
        await fails(handle, "cancelled")
