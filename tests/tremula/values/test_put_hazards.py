"""A put reports unknown fields that move or get lost, and values that cannot be read back."""

import json
from collections import deque
from dataclasses import asdict, make_dataclass, replace
from itertools import count
from types import SimpleNamespace
from typing import Any, TypedDict
from uuid import uuid4

import pytest
from pydantic import Field, create_model

from tests.tremula.values.transactions import transact
from tremula import Store, put, txn

ANN = {"holder": "ann"}
BOB = {"holder": "bob"}
PAID = {"paid": True}
Other = make_dataclass("Other", [("holder", str)])
Newer = make_dataclass("Newer", [("holder", str), ("paid", bool)])


@pytest.fixture
def name() -> str:
    """A new name for a class, because each message is logged only once."""
    return f"Class{uuid4().hex}"


def check(caplog: pytest.LogCaptureFixture, phrase: str | None) -> None:
    reports = [each for each in caplog.messages if "keep_unknown" in each]
    assert [phrase in each for each in reports] == [True] if phrase else not reports


@pytest.mark.parametrize(
    ("change", "keep_unknown", "expected", "phrase"),
    [
        (lambda hold: hold, None, ANN | PAID, None),
        (lambda hold: hold, False, ANN, None),
        (lambda hold: type(hold)("bob"), None, BOB | PAID, "to another object"),
        (lambda hold: type(hold)("bob"), False, BOB, None),
        (replace, True, ANN | PAID, None),
        (asdict, None, ANN, None),
        (asdict, True, ANN, "drops unknown fields"),
        (lambda hold: json.dumps(ANN), None, ANN, "drops unknown fields"),
        (lambda hold: Other("ann"), None, ANN, "drops unknown fields"),
        (lambda hold: Other("ann"), False, ANN, None),
        (lambda hold: Newer("ann", True), None, ANN | PAID, None),
    ],
)
def test_a_put_says_whether_it_keeps_unknown_fields(
    change: Any, keep_unknown: Any, expected: Any, phrase: Any, name: str, caplog: Any
) -> None:
    """If it does not, they are kept as far as possible."""
    hold = make_dataclass(name, [("holder", str)])

    def run(store: Store) -> None:
        store.put("k", change(store.get("k", hold)), keep_unknown=keep_unknown)

    assert transact(ANN | PAID, run) == expected
    check(caplog, phrase)


@pytest.mark.parametrize(
    ("change", "phrase"),
    [
        (lambda a, b: {"a": b, "b": a, "c": type(a)("new")}, None),
        (lambda a, b: {"b": b}, None),
        (lambda a, b: {"a": asdict(a), "b": b}, None),
        (lambda a, b: {"a": a, "b": replace(b)}, None),
        (lambda a, b: {"a": replace(a), "b": b}, "to another object"),
        (lambda a, b: {"c": replace(a), "b": b}, "drops unknown fields"),
        (lambda a, b: {"a": Other("ann"), "b": b}, "drops unknown fields"),
    ],
    ids=count(),
)
def test_nested_records_are_checked(change: Any, phrase: Any, name: str, caplog: Any) -> None:
    """Moving, adding or removing one is no hazard."""
    hint = dict[str, make_dataclass(name, [("holder", str)])]
    stored = {"a": ANN | PAID, "b": BOB}
    transact(stored, lambda store: store.put("k", change(**store.get("k", hint))))
    check(caplog, phrase)


@pytest.mark.parametrize(
    ("write", "key", "expected", "phrase"),
    [
        (lambda store, hold: store.put("to", hold), "to", ANN, "from another key"),
        (lambda store, hold: store.put("to", hold, keep_unknown=True), "to", ANN | PAID, None),
        (lambda store, hold: store.put("to", [hold], keep_unknown=True), "to", [ANN | PAID], None),
        (lambda store, hold: store.put("to", hold, keep_unknown=False), "to", ANN, None),
        (lambda store, hold: put("to", hold), "to", ANN, "use store.put"),
        (lambda store, hold: put("k", replace(hold)), "k", ANN, "use store.put"),
        (lambda store, hold: put("k", asdict(hold)), "k", ANN, None),
    ],
)
def test_other_keys_and_returned_puts_are_checked(
    write: Any, key: str, expected: Any, phrase: Any, name: str, caplog: Any
) -> None:
    """An object takes its fields to another key only on request."""
    hold = make_dataclass(name, [("holder", str)])
    assert transact(ANN | PAID, lambda store: write(store, store.get("k", hold)), key) == expected
    check(caplog, phrase)


def test_keeping_needs_a_read(caplog: pytest.LogCaptureFixture) -> None:
    """A put does not read its key."""
    transact(ANN | PAID, lambda store: store.put("k", Other("ann"), keep_unknown=True))
    check(caplog, "keeps nothing")


def put_record(store: Store, value: Any) -> None:
    kind = type(value)
    codec: Any = SimpleNamespace(dumps=kind.model_dump_json, loads=kind.model_validate_json)
    store.collection("accounts", codec=codec).put(1, value)


@pytest.mark.parametrize(
    "write",
    [
        lambda store, value: store.put("k", value),
        lambda store, value: store.put("k", {"accounts": [value]}),
        lambda store, value: store.put("k", deque([value])),
        lambda store, value: put("k", value),
        lambda store, value: txn([], [put("k", value)]),
        put_record,
    ],
    ids=count(),
)
def test_a_value_that_its_class_rejects_is_reported(write: Any, name: str, caplog: Any) -> None:
    """The message has the class, and not the value."""
    kind = create_model(name, cents=(int, Field(ge=0)))

    def withdraw(store: Store) -> Any:
        account = store.get("k", kind)
        account.cents -= 130
        return write(store, account)

    transact({"cents": 200}, withdraw)
    assert "cannot read back" not in caplog.text
    transact({"cents": 100}, withdraw)
    assert f"{name} cannot read back" in caplog.text
    assert "-30" not in caplog.text


class Address(TypedDict):
    city: str


@pytest.mark.parametrize(("hint", "item"), [(int, 0.5), (str, None), (Address, {})])
def test_a_dataclass_is_checked_by_its_types(hint: Any, item: Any, name: str, caplog: Any) -> None:
    """It is stored all the same."""
    value = make_dataclass(name, [("item", hint)])(item)
    assert transact(0, lambda store: store.put("k", value)) == {"item": item}
    assert f"{name} cannot read back" in caplog.text


def test_an_unresolved_annotation_is_named(name: str, caplog: Any) -> None:
    """No check of the value would help."""
    put("k", make_dataclass(name, [("price", "Money")])(1))
    assert "'Money' is not defined" in caplog.text
