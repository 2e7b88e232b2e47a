"""A run's id and a unique key never answer for other work."""

from collections.abc import Iterator
from typing import Any

import pytest
from pydantic import BaseModel

from tests.harness.entries import Driver
from tremula import Run, job, open_client, start_workflow, workflow
from tremula.errors import Rejected
from tremula.testing import FakeCluster


@workflow("shop")
def order(run: Run, item: Any) -> None:
    """It never runs."""


@workflow("shop", if_exists="return")
def cart(run: Run, item: Any) -> None:
    """It never runs."""


@job("shop")
def receipt(context: Any) -> None:
    """It never runs."""


@job("shop")
def invoice(context: Any) -> None:
    """It never runs."""


@pytest.fixture(params=["node", "fake"])
def client(request: pytest.FixtureRequest) -> Iterator[Any]:
    if request.param == "fake":
        with FakeCluster() as fake:
            yield fake.client
    else:
        with open_client(request.getfixturevalue("endpoint")) as connected:
            yield connected


@pytest.mark.parametrize("window", [{}, {"unique": "1h"}, {"unique": True}], ids=str)
def test_an_id_with_another_input_is_refused(client: Any, window: dict[str, Any]) -> None:
    """Another notation of the input is a repetition, and `if_exists` decides otherwise."""
    first = client.start_workflow(order, {"a": 1, "b": 2}, id="7", **window).id
    assert client.start_workflow(order, {"b": 2, "a": 1.0}, id="7", **window).id == first
    with pytest.raises(Rejected, match=f"job {first} has this id, and another input"):
        client.start_workflow(order, "tea", id="7", **window)
    assert client.start_workflow(order, "tea", id="7", if_exists="return", **window).id == first
    assert client.start_workflow(order, "tea", id="7", if_exists="replace", **window).id != first


def test_a_workflow_declares_what_a_reused_id_does(client: Any) -> None:
    """A start without an id is not affected."""
    first = client.start_workflow(cart, "book", id="7").id
    assert client.start_workflow(cart, "tea", id="7").id == first
    assert client.start_workflow(cart, "tea").id != first


def test_a_unique_key_returns_only_a_job_of_the_same_function(client: Any) -> None:
    """An explicit `if_exists` that returns no job still sees the others."""
    first, second = (client.submit(f.using(unique_key="order-7")).id for f in (receipt, invoice))
    assert first != second
    assert client.submit(receipt.using(unique_key="order-7")).id == first
    with pytest.raises(Rejected, match="has the unique key"):
        client.submit("shop", "refund", b"", unique_key="order-7", if_exists="refuse")


def test_a_run_from_before_the_upgrade_counts_as_repeated() -> None:
    """It has no digest."""
    driver = Driver(version=16)
    first, _ = driver.do(*_operation("book"))
    assert driver.do(*_operation("tea")) == [first, False]
    driver.version = 17
    assert driver.do(*_operation("tea")) == [first, False]


def _operation(item: str) -> list[Any]:
    name, arguments = start_workflow(order, item, id="7").to_wire()
    return [name, *arguments]


class Tags(BaseModel):
    """An input with a set."""

    ids: set[int]


@pytest.mark.parametrize("kind", [set, lambda ids: Tags(ids=ids)], ids=["set", "model"])
def test_the_order_of_a_set_makes_no_other_input(client: Any, kind: Any) -> None:
    """These numbers collide, so a set has them in the order of insertion."""
    assert (
        len({client.start_workflow(order, kind(each), id="7").id for each in ([0, 8], [8, 0])}) == 1
    )
