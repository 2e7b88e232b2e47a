"""A sync step that is still blocked when its run restarts or dies."""

import threading
from contextlib import suppress
from typing import Any

import pytest
import trio

from tests.harness.waiting import TIMEOUT_S, until
from tests.tremula.workflows.workers import LONG, fails, working
from tremula import Run, StepFailed, workflow
from tremula.workflows import left_steps, task_scheduler


@pytest.fixture(autouse=True)
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_scheduler, "GRACE_S", 0)
    monkeypatch.setattr(left_steps, "GRACE_S", 0)


class Charge:
    """A step that is blocked outside Python, so that it cannot be stopped."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.has_ended = False
        self.gate = threading.Lock()
        self.gate.acquire()

    def run(self) -> None:
        try:
            self.has_begun.set()
            self.gate.acquire(timeout=TIMEOUT_S)
        finally:
            self.has_ended = True

    async def start(self, run: Run, nursery: trio.Nursery) -> None:
        async def in_background() -> None:
            await run.step("charge", self.run)

        nursery.start_soon(in_background)
        await run.step("begun", self.has_begun.wait, TIMEOUT_S)


@pytest.fixture
def stops(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The threads that were asked to stop. They do not, as if they were blocked all the time."""
    stopped: list[object] = []
    monkeypatch.setattr(left_steps.StepThread, "stop", lambda thread: stopped.append(thread))
    return stopped


async def test_a_restarted_run_waits_for_the_step(endpoint: str, stops: list[object]) -> None:
    """The new run begins only after it."""
    charge = Charge()

    @workflow("outlasting")
    async def restarts(run: Run, is_restarted: bool = False) -> bool:
        if not is_restarted:
            async with trio.open_nursery() as nursery:
                await charge.start(run, nursery)
                await run.restart(True)
        return charge.has_ended

    async with working(endpoint, restarts) as client:
        handle = await client.start_workflow(restarts)
        await until(lambda: stops)
        charge.gate.release()
        assert await handle.wait(timeout=LONG)


async def test_a_run_dies_only_after_the_step(endpoint: str, stops: list[object]) -> None:
    """Its retry, or its parent's compensation, could otherwise run beside the step."""
    charge = Charge()

    def misfit() -> int:
        wrong: Any = "text"
        return wrong

    @workflow("outlasting")
    async def dies(run: Run) -> None:
        async with trio.open_nursery() as nursery:
            await charge.start(run, nursery)
            await run.step("misfit", misfit, max_attempts=1)

    async with working(endpoint, dies) as client:
        handle = await client.start_workflow(dies)
        await until(lambda: stops)
        assert (await handle.info())["state"] == "running"
        charge.gate.release()
        await fails(handle, "int")


async def test_an_interruption_in_the_users_process_is_reported(endpoint: str, caplog: Any) -> None:
    """The user's process cannot be replaced, so the run continues in it."""

    def overrun() -> None:
        while True:
            threading.Event().wait(0.01)

    @workflow("outlasting")
    async def overruns(run: Run) -> int:
        with suppress(StepFailed):
            await run.step("charge", overrun, timeout="200ms", max_attempts=1)
        return await run.step("refund", lambda: 1)

    async with working(endpoint, overruns) as client:
        handle = await client.start_workflow(overruns)
        assert await handle.wait(timeout=LONG) == 1
    assert caplog.text.count("half a transaction") == 1
