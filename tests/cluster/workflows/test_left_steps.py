"""A sync step that is still blocked when its run restarts."""

import threading

import pytest
import trio

from tests.cluster.workflows.workers import LONG, working
from tests.waiting import TIMEOUT_S
from tremula import Run, workflow
from tremula.workflows import task_scheduler


async def test_a_step_that_outlasts_a_restart_is_reported(
    endpoint: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The restart does not wait for it beyond the grace period."""
    monkeypatch.setattr(task_scheduler, "GRACE_S", 0)
    has_begun, may_end = threading.Event(), threading.Event()

    def charge() -> None:
        has_begun.set()
        may_end.wait(TIMEOUT_S)

    @workflow("outlasting")
    async def restarts(run: Run, is_restarted: bool = False) -> None:
        async def in_background() -> None:
            await run.step("charge", charge)

        if not is_restarted:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(in_background)
                await run.step("begun", has_begun.wait, TIMEOUT_S)
                await run.restart(True)

    async with working(endpoint, restarts) as client:
        await (await client.start_workflow(restarts)).wait(timeout=LONG)
        may_end.set()
    assert 'step "charge" has outlasted run.restart' in caplog.text
