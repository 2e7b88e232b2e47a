"""The exceptions that a step declares with `raises`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING, Any

import pydantic
import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.tremula.workflows.failures import raising_flows
from tests.tremula.workflows.failures.raising_flows import BOOK, Discontinued, Item, OutOfStock
from tests.tremula.workflows.workers import LONG, fails
from tremula import Decline
from tremula.workflows.declared_errors import DeclaredErrors, encode

if TYPE_CHECKING:
    from http.client import HTTPResponse


class OfLibrary(Exception):
    """Like pydantic-ai's `ModelRetry`, it names types that do not exist at run time."""

    item: Item
    response: HTTPResponse | None
    _never_set: HTTPResponse

    def __init__(self, item: Item) -> None:
        self.item = item
        self.response = None


@dataclass(frozen=True, slots=True)
class Rejected(Exception):
    items: list[Item]


class Closed(Exception):
    """Its constructor converts the arguments, so their annotations do not fit the attributes."""

    def __init__(self, until: date, days: int) -> None:
        super().__init__("closed")
        self.until = until.isoformat()
        self.days = [days]


def copy_of(error: Exception, raises: Any) -> Any:
    declared = DeclaredErrors(raises)
    kind = declared.class_of(error)
    assert kind is not None
    return declared.decode(encode(error, kind))


@pytest.mark.parametrize(
    "error",
    [
        KeyError("address"),
        FileNotFoundError(2, "No such file", "a.txt"),
        Decline("too little", {"missing": 4}),
        Closed(BOOK.back_on, 2),
        OutOfStock(BOOK, missing=2),
    ],
    ids=repr,
)
def test_an_exception_keeps_its_class_and_its_data(error: Exception) -> None:
    """The constructor of the last one does not take its own `args`."""
    copy = copy_of(error, type(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_a_dataclass_keeps_its_typed_fields() -> None:
    """It is frozen, and has slots."""
    assert copy_of(Rejected([BOOK]), Rejected).items == [BOOK]


def test_an_annotation_for_type_checkers_affects_no_other_attribute() -> None:
    """Users cannot change the classes of a library."""
    error = OfLibrary(BOOK)
    error.args = ()
    assert vars(copy_of(error, OfLibrary)) == {"item": BOOK, "response": None}


def test_a_subclass_keeps_a_message_that_is_not_in_its_args() -> None:
    """It would otherwise arrive as an empty ValueError."""
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("many")
    assert "valid integer" in str(copy_of(raised.value, ValueError))


def test_only_declared_classes_are_built() -> None:
    """The stored name selects among them, and loads nothing."""
    error = Discontinued(BOOK, missing=1)
    assert type(copy_of(error, OutOfStock)) is OutOfStock
    assert type(copy_of(error, (Exception, OutOfStock, Discontinued))) is Discontinued
    assert DeclaredErrors(OutOfStock).decode(encode(error, Discontinued)) is None


@pytest.mark.parametrize(
    "raises",
    ["KeyError", [KeyError], KeyboardInterrupt, (Decline, type("Decline", (OSError,), {}))],
)
def test_an_invalid_declaration_is_refused(raises: Any) -> None:
    """A replay could not tell two classes of one name apart."""
    with pytest.raises((TypeError, ValueError), match="raises: "):
        DeclaredErrors(raises)


@pytest.mark.slow
def test_a_declared_exception_is_an_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes one attempt and is replayed. If it is not caught, a retry repeats its step."""
    monkeypatch.setenv("TREMULA_LOOP", "asyncio")
    calls = Counter[str]()
    repaired: set[str] = set()

    def is_repaired(name: str) -> bool:
        calls[name] += 1
        return name in repaired

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            handle = await client.start_workflow(raising_flows.outcomes)
            assert await handle.wait(timeout=LONG) == [
                ["2 of book", True], ["too little", {"missing": 4}], ["Malformed"],
                ["OutOfStock"], ["TimeoutError"], ["GiveUp"], ["GiveUp"],
            ]  # fmt: skip
            blocking = await client.start_workflow(raising_flows.blocking)
            assert await blocking.wait(timeout=LONG) == 2
            assert not (await blocking.timeline())["entries"][1]["is_after_exception"]
            uncaught = await client.start_workflow(raising_flows.uncaught)
            await fails(uncaught, "failed: OutOfStock: 2 of book")
            repaired.update("ab")
            await uncaught.retry()
            assert await uncaught.wait(timeout=LONG) == ["a", "b"]
            assert await client.get("reserved") is None

    SimulatedCluster(1).run(
        scenario, hooks=[raising_flows], nodes=1, loop="trio", outside={"is_repaired": is_repaired}
    )
    assert calls == {"own": 1, "undeclared": 3, "sync": 1, "a": 2, "b": 2}
