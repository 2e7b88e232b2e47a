"""The types of the inputs and results of runs, on a real node."""

from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pydantic
import pytest

import tremula
from tests.harness.cli_node import running_node
from tests.tremula.workflows.workers import LONG, fails, working
from tremula import (
    BlockingRun,
    Run,
    StepFailed,
    WithEffects,
    current_step,
    put,
    workflow,
)

pytestmark = pytest.mark.slow

ON_NODE = """
import asyncio, datetime
from tremula import job, workflow

@job("node")
def due(context) -> datetime.date:
    return datetime.date(2027, 1, 15)

@job("node")
async def misannotated(context) -> int:
    return await asyncio.sleep(0, datetime.date.min)

@workflow("node")
def typed_children(run):
    (failure,) = run.map("wrong", misannotated, [None], return_exceptions=True)
    return run.child("due", due).year, failure.error
"""


@dataclass
class Order:
    id: str
    total: Decimal


class GiftOrder(Order):
    pass


class Receipt(pydantic.BaseModel):
    paid: Decimal = pydantic.Field(Decimal(0), serialization_alias="amountPaid")


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("typed")
    (directory / "typed_on_node.py").write_text(ON_NODE)
    with running_node(directory, '[hooks]\nmodules = ["typed_on_node"]\n') as address:
        yield address


async def test_a_sync_run_is_typed_and_runs_each_step_once(endpoint: str) -> None:
    """Values keep their types, a failed attempt is retried, and the id outlives its window."""
    calls = []

    def charge(order: Order) -> WithEffects[Receipt]:
        calls.append(current_step())
        if len(calls) == 1:
            raise OSError("the bank is down")
        return WithEffects(Receipt(paid=order.total), [put("paid", order.id)])

    @workflow("typed")
    def pay(run: BlockingRun, order: Order) -> Order:
        receipt = run.step("charge", charge, order, backoff=["1ms"])
        tip = run.wait_for_signal("tip").content(Decimal)
        return Order(run.id, receipt.paid + tip)

    async with working(endpoint, pay) as client:
        handle = await client.start_workflow(pay, Order("o", Decimal("1.10")), id="7")
        await client.txn([], [tremula.signal_workflow(pay, "7", "tip", Decimal("0.2"))])
        assert await handle.wait(timeout=LONG) == Order("7", Decimal("1.30"))
        again = await client.start_workflow(pay, id="7", unique="1ms", if_exists="return")
        assert (again.id, again.is_new) == (handle.id, False)
        assert (await client.get("paid")).version == 1
        step = (await handle.timeline())["entries"][0]
        assert (step["attempts"], step["failures"][0]["error"]) == (2, "OSError: the bank is down")
        with pytest.raises(tremula.Rejected, match="completed"):
            await handle.signal("tip")
    assert [each.attempt for each in calls] == [1, 2]
    assert calls[0].idempotency_key == calls[1].idempotency_key


async def test_child_jobs_return_typed_results(endpoint: str) -> None:
    """In a worker and on a node, the parent gets the annotated type, or the reason why not."""

    @tremula.job("quotes")
    def quote(job: Any) -> Order:
        return {"plain": Order, "gift": GiftOrder}[job.content()]("1", Decimal("9.90"))

    @tremula.job("quotes")
    def mixed(job: Any) -> Any:
        return WithEffects(1, [put("mixed", "applied")])

    @workflow("quotes")
    async def parent(run: Run) -> bool:
        with pytest.raises(StepFailed, match="GiftOrder would be read as Order"):
            await run.child("gift", quote, "gift")
        assert await run.child("mixed", mixed) == 1
        return await run.child("plain", quote, "plain") == Order("1", Decimal("9.90"))

    async with working(endpoint, parent, quote, mixed) as client:
        assert await (await client.start_workflow(parent)).wait(timeout=LONG)
        year, error = await (await client.start_workflow("node/typed_children")).wait(timeout=LONG)
    assert year == 2027
    assert "cannot be stored: expected int" in error


async def test_a_restart_refuses_an_input_that_would_change(endpoint: str) -> None:
    """It checks the input as starting a run does."""

    @workflow("again")
    async def again(run: Run, order: Order | None = None) -> None:
        if order is None:
            await run.restart(Order("first", Decimal(1)))
        if order.id == "first":
            await run.restart(GiftOrder("second", order.total + 1))

    async with working(endpoint, again) as client:
        await fails(await client.start_workflow(again), "GiftOrder would be read as Order")
