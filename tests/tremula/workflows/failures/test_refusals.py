"""What a hazard does to a run."""

import asyncio
from collections.abc import Iterator
from typing import Any

import anyio
import pytest

from tests.harness.cli_node import running_node
from tests.tremula.workflows.workers import LONG, run_on_asyncio, working
from tremula import JobFailed, Run, workflow

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_node(tmp_path_factory.mktemp("refusals")) as address:
        yield address


@pytest.mark.parametrize("place", ["step", "declared", "result", "function"])
async def test_a_refused_run_does_not_clean_up(endpoint: str, place: str) -> None:
    """It is dead after one attempt, and a retry with corrected code repeats no finished step."""
    done: list[str] = []
    is_fixed = False

    @workflow(place, loop="trio")
    async def order(run: Run) -> None:
        client: Any = run.context.client

        async def label() -> dict[str, int]:
            done.append("label")
            if is_fixed:
                return {}
            if place == "result":
                return {"1": 1, 1: 2}
            try:
                await client.call("printer")
            except Exception as error:
                raise ExceptionGroup("printing", [OSError(), error]) from None
            raise AssertionError

        await run.step("charge", done.append, "charge")
        try:
            if place != "function":
                await run.step("label", label, raises=Exception if place == "declared" else ())
            elif not is_fixed:
                await client.call("printer")
        except Exception:
            await run.step("refund", done.append, "refund")
            raise
        await run.step("ship", done.append, "ship")

    async with working(endpoint, order) as client:
        handle = await client.start_workflow(order)
        with pytest.raises(JobFailed, match="HazardError"):
            await handle.wait(timeout=LONG)
        labels = [] if place == "function" else ["label"]
        assert done == ["charge", *labels]
        assert (await handle.info())["attempt"] == 1
        is_fixed = True
        await handle.retry()
        await handle.wait(timeout=LONG)
    assert done == ["charge", *labels, *labels, "ship"]


def test_a_library_may_read_the_clock(endpoint: str) -> None:
    """It needs that for its timers, which the journal records."""

    @workflow("clock", loop="asyncio")
    async def limited(run: Run) -> int:
        with anyio.fail_after(60):
            async with asyncio.timeout(60):
                return await run.step("one", abs, -1)

    assert run_on_asyncio(endpoint, limited) == 1
