"""A function that skips work, or ignores a cancellation, is reported."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.tremula.workflows.workers import LONG, suspended, working
from tremula import BlockingRun, Run, RunCancelled, workflow


async def test_a_swallowed_cancellation_is_reported(endpoint: str) -> None:
    """The run still completes."""

    @workflow("swallowing")
    async def flow(run: Run) -> None:
        with suppress(RunCancelled):
            await run.wait_for_signal("go")

    async with working(endpoint, flow) as client:
        await suspended(handle := await client.start_workflow(flow))
        await handle.cancel()
        await handle.wait(timeout=LONG)
        assert "did not propagate" in (await handle.timeline())["entries"][0]["warning"]


async def test_a_step_that_a_restart_skips_is_reported(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A suspension only delays such a step, so it causes no warning."""

    @workflow("skipping")
    async def flow(run: Run, is_first: bool) -> None:
        try:
            await run.sleep("nap", "1ms")
            if is_first:
                await run.restart(False)
        finally:
            await run.step("release", abs, 1)

    async with working(endpoint, flow) as client:
        await (await client.start_workflow(flow, True)).wait(timeout=LONG)
    assert caplog.text.count('"release" does not run') == 1


async def test_a_call_from_another_thread_is_reported(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It is still carried out."""

    @workflow("threaded")
    def flow(run: BlockingRun) -> int:
        with ThreadPoolExecutor() as pool:
            return pool.submit(run.step, "step", abs, -1).result()

    async with working(endpoint, flow) as client:
        assert await (await client.start_workflow(flow)).wait(timeout=LONG) == 1
    assert "from other threads" in caplog.text


async def test_a_guess_after_a_deploy_is_reported(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The new wait takes the signal of the old one, which the code may still have."""
    name = "old"

    @workflow("guessing")
    async def flow(run: Run) -> bool:
        return bool(await run.wait_for_signal("go", name=name))

    async with working(endpoint, flow) as client:
        await suspended(handle := await client.start_workflow(flow))
        name = "new"
        await handle.signal("go")
        assert await handle.wait(timeout=LONG)
    assert 'whether the code still has "old"' in caplog.text
