"""The tasks that an asyncio workflow has stopped waiting for."""

import asyncio
from typing import Any

import pytest

from tests.tremula.workflows.workers import fails, run_on_asyncio
from tremula import Run, RunCancelled, StepFailed, workflow


def fail(run: Run, name: str) -> Any:
    return run.step(name, int, "x", max_attempts=1)


def test_the_task_group_of_an_orphan_does_not_succeed(endpoint: str) -> None:
    """Its running step finishes, and then the whole branch is cancelled."""
    handling = asyncio.Event()

    @workflow("orphaned-group")
    async def trip(run: Run) -> list[str]:
        booked = []

        async def hotel() -> None:
            await run.step("hotel", handling.wait)
            booked.append("hotel")

        async def stay() -> None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(hotel())
                tasks.create_task(run.wait_for_signal("approve"))
            booked.append("approval")

        with pytest.raises(StepFailed):
            await asyncio.gather(stay(), run.step("flight", int, "x", backoff=[]))
        handling.set()
        await run.sleep("replay", "1ms")
        return booked

    assert run_on_asyncio(endpoint, trip) == ["hotel"]


def test_the_compensation_of_an_orphan_waits_for_its_own_orphans(endpoint: str) -> None:
    """Two nested `gather` calls fail while a step of the inner one runs."""
    calls: list[str] = []
    inner_failed, outer_failed = asyncio.Event(), asyncio.Event()

    async def hotel() -> None:
        await outer_failed.wait()
        await asyncio.sleep(0.05)  # sleep: a slow step
        calls.append("hotel")

    async def flight() -> None:
        await inner_failed.wait()
        raise ValueError("full")

    @workflow("nested-gather")
    async def trip(run: Run) -> None:
        async def stay() -> None:
            try:
                await asyncio.gather(run.step("hotel", hotel), fail(run, "car"))
            except StepFailed:
                inner_failed.set()
                await run.step("undo stay", calls.append, "undo stay")

        try:
            await asyncio.gather(stay(), run.step("flight", flight, max_attempts=1))
        except StepFailed:
            outer_failed.set()
            await run.step("undo trip", calls.append, "undo trip")

    run_on_asyncio(endpoint, trip)
    assert calls == ["hotel", "undo stay", "undo trip"]


@pytest.mark.parametrize("how", ["gather", "background"])
def test_a_cancellation_is_not_lost_in_a_task_that_nothing_awaits(endpoint: str, how: str) -> None:
    """It arrives during a compensation, so only the other task has a call to interrupt."""
    calls: list[str] = []
    handling = asyncio.Event()

    @workflow(f"lost-in-{how}")
    async def trip(run: Run) -> None:
        hotel = asyncio.create_task(run.step("hotel", asyncio.Event().wait))
        try:
            flight = fail(run, "flight")
            await (asyncio.gather(hotel, flight) if how == "gather" else flight)
        except StepFailed:
            handling.set()
            await run.step("undo", calls.append, "undo")
        assert isinstance(hotel.exception(), RunCancelled)
        await asyncio.gather(run.step("train", calls.append, "train"))

    async def cancel(handle: Any) -> None:
        await handling.wait()
        await handle.cancel()
        await fails(handle, "cancelled")

    run_on_asyncio(endpoint, trip, cancel)
    assert calls == ["undo"]
