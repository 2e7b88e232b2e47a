"""A child that could never start fails at once."""

import pytest

from tests.tremula.workflows.workers import LONG, fails, suspended, working
from tremula import JobContext, JobFailed, Run, StepFailed, job, submit, workflow
from tremula.limits.workflows import CHILDREN_STARTED_MAX

QUEUE = "keyed"


@job(QUEUE, key="ledger")
def book(context: JobContext, amount: int) -> int:
    return amount


@workflow(QUEUE)
async def chain(run: Run, keys: list[str | None]) -> None:
    if keys:
        await run.child("next", chain, keys[1:], key=keys[0])


@workflow(QUEUE)
async def transfer(run: Run, other: str) -> None:
    await run.wait_for_signal("go")
    await run.child("credit", book, 1, key=other)


@pytest.mark.parametrize("keys", [["a"], [None, "a"], ["b", None, "b"]])
async def test_a_child_with_an_ancestors_key_fails(endpoint: str, keys: list[str | None]) -> None:
    """The error names the alternative."""
    async with working(endpoint, chain) as client:
        with pytest.raises(JobFailed, match="another key or key=None") as failure:
            await (await client.start_workflow(chain, keys, key="a")).wait(timeout=LONG)
    assert failure.value.error_type == "Deadlock"


async def test_the_function_can_handle_a_deadlock(endpoint: str) -> None:
    """The key may come from the child's decorator."""

    @workflow(QUEUE, key="ledger")
    async def flow(run: Run) -> list[int]:
        with pytest.raises(StepFailed, match="Deadlock"):
            await run.child("one", book, 1)
        with pytest.raises(StepFailed, match="Deadlock"):
            await run.map("many", book, [1, 2])
        with pytest.raises(StepFailed, match="DuplicateId"):
            await run.child("itself", flow, id=run.id, key=None)
        await run.child("limited", book, 1, key=None, concurrency_key="c", concurrency=1)
        return await run.map("siblings", book, [1, 2], key="other")

    async with working(endpoint, flow, book) as client:
        handle = await client.start_workflow(flow, id="1", concurrency_key="c", concurrency=1)
        assert await handle.wait(timeout=LONG) == [1, 2]


async def test_a_deadlock_in_a_later_page_ends_the_run(endpoint: str) -> None:
    """The same key in another queue is no obstacle."""

    @workflow(QUEUE, key="paged")
    async def paged(run: Run) -> None:
        first = [submit("elsewhere", "job", key="paged")] * CHILDREN_STARTED_MAX
        await run.gather("all", [*first, submit(QUEUE, "book", key="paged")])

    async with working(endpoint, paged) as client:
        await fails(await client.start_workflow(paged), "refused: .*Deadlock")


async def test_of_two_runs_that_need_each_others_key_the_second_fails(endpoint: str) -> None:
    """The first one's child merely waits for its turn."""
    async with working(endpoint, transfer, book) as client:
        first = await client.start_workflow(transfer, "y", key="x")
        second = await client.start_workflow(transfer, "x", key="y")
        for handle in (first, second):
            await suspended(handle)
        await first.signal("go")
        await suspended(first)
        await second.signal("go")
        await fails(second, "Deadlock")
        await first.wait(timeout=LONG)
