"""Fields that a class does not know survive a get and a put with that class."""

import copy
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, make_dataclass, replace
from itertools import count
from typing import Any

import pytest
from pydantic import AliasChoices, BaseModel, Field, RootModel, computed_field, model_validator

from tremula import HookContext, Store, hook
from tremula.testing import FakeCluster


@dataclass(frozen=True, slots=True)
class Line:
    sku: str
    count: int = 1


@dataclass
class Order:
    first: Line | None = None
    lines: list[Line] = field(default_factory=list)
    by_id: dict[int, Line] = field(default_factory=dict)


A = {"sku": "a", "count": 1, "note": "A"}
B = {"sku": "b", "count": 2, "note": "B"}


def transact(stored: object, function: Callable[[Store], object]) -> bytes:
    """Return the value of the key "k" after a hook has called the function.

    Return JSON's null if the hook was postponed.
    """

    @hook("go")
    def run(context: HookContext) -> None:
        function(context.store)

    with FakeCluster() as cluster:
        cluster.client.put("k", stored)
        cluster.client.publish("go", b"")
        (ran,) = cluster.run_hooks(run)
        return cluster.client.get("k", bytes) if ran.state == "completed" else b"null"


def update(
    stored: object, hint: Any, change: Callable[[Any], object], *, keep_unknown: bool | None = True
) -> Any:
    def run(store: Store) -> None:
        store.put("k", change(store.get("k", hint)), keep_unknown=keep_unknown)

    return json.loads(transact(stored, run))


@pytest.mark.parametrize("change", [lambda same: same, replace, copy.deepcopy])
def test_fields_survive_at_every_level(change: Any) -> None:
    """The value may be the object that was read, or a copy."""
    stored = {"first": A, "lines": [A, B], "by_id": {"7": B}, "is_paid": True}
    assert update(stored, Order | None, change) == stored


def test_unknown_data_keeps_its_notation() -> None:
    """Nothing is rounded, and a time keeps its zone."""
    stored = (
        rb'{"sku":"a","count":1,"x":[0.12345678901234567890123,10.00,1e400,"\ud800",'
        rb'"2027-01-15T09:00:00+01:00\u005bEurope/Paris]"]}'
    )
    assert transact(stored, lambda store: store.put("k", store.get("k", Line))) == stored


@pytest.mark.parametrize(
    ("change", "notes"),
    [
        (lambda a, b: [b], "B"),
        (lambda a, b: [Line("c"), b, a], "-BA"),
        (lambda a, b: [b, Line("c")], None),
        (lambda a, b: [a, Line("c")], None),
        (lambda a, b: [replace(b), replace(a)], "BA"),
        (lambda a, b: [replace(a, count=2), replace(b, count=3), Line("c")], None),
        (lambda a, b: [Line("c", a.count), b], None),
        (lambda a, b: [replace(b, count=9)], None),
    ],
    ids=count(),
)
def test_an_item_keeps_its_own_fields(change: Any, notes: str | None) -> None:
    """They do not stay at its index. A new item beside a removed one may be a changed copy."""
    found = update([A, B], list[Line], lambda lines: change(*lines))
    assert (found and "".join(each.get("note", "-") for each in found)) == notes


def test_fields_move_with_their_object() -> None:
    """The object that takes its place does not get them too."""
    found = update({"first": A}, Order, lambda order: Order(Line("c"), [order.first]))
    assert (found["first"], found["lines"]) == ({"sku": "c", "count": 1}, [A])


def test_members_of_a_set_keep_their_fields() -> None:
    """Its order differs from the stored one."""
    stored = [{"sku": sku, "count": 1, "note": sku} for sku in "abcdefg"]
    assert sorted(update(stored, set[Line], set), key=str) == stored


def test_any_other_put_replaces_the_value() -> None:
    """A later put of the object that was read must say whether the fields come back."""
    known = {"sku": "a", "count": 1}
    other = make_dataclass("Other", [("sku", str), ("count", int)])
    assert update(A, Line, asdict, keep_unknown=None) == known
    assert update(A, Line, lambda line: other("a", 1), keep_unknown=False) == known
    assert update(A, dict, lambda data: Line("a"), keep_unknown=None) == known
    for between in (lambda store: store.delete("k"), lambda store: store.put("k", known)):

        def run(store: Store, between: Any = between) -> None:
            line = store.get("k", Line)
            between(store)
            store.put("k", line)

        assert json.loads(transact(A, run)) is None


def test_two_classes_update_their_own_fields() -> None:
    """Neither restores what the other has changed."""
    note = make_dataclass("Note", [("note", str)])

    def run(store: Store) -> None:
        store.get("k", Line)
        store.get("k", note)
        store.put("k", Line("a", 4), keep_unknown=True)
        store.put("k", note("new"), keep_unknown=True)
        store.put("k", Line("a", 5), keep_unknown=True)

    assert json.loads(transact(A, run)) == {"sku": "a", "count": 5, "note": "new"}


class Customer(BaseModel):
    name: str
    last: Line = Field(
        validation_alias=AliasChoices("lastLine", "l"), serialization_alias="lastLine"
    )

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {**data, "name": data["title"]} if "title" in data else data

    @computed_field
    def initial(self) -> str:
        return self.name[0]


def test_a_model_knows_its_aliases_and_what_its_validator_reads() -> None:
    """Keeping the old name would undo each later change."""
    stored = {"title": "ann", "initial": "a", "l": A, "age": 3}
    found = update(stored, Customer, lambda old: old.model_copy(update={"name": "bob"}, deep=True))
    assert found == {"name": "bob", "lastLine": A, "age": 3}
    assert update({"x": found}, RootModel[dict[str, Customer]], lambda same: same) == {"x": found}


def test_each_field_is_named_once(caplog: pytest.LogCaptureFixture) -> None:
    """A read is enough, and no value is logged."""
    kind = make_dataclass("Empty", [])
    for stored in ({"a": "secret"}, {"a": 1}, {"a": 1, "b": 2}):
        transact(stored, lambda store: store.get("k", kind))
    assert [caplog.text.count(each) for each in ("'a' in Empty", "'b' in", "secret")] == [1, 1, 0]
