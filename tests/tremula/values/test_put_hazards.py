"""A put waits if unknown fields would move or get lost, and refuses an unreadable value."""

import json
from collections import deque
from dataclasses import asdict, make_dataclass, replace
from itertools import count
from types import SimpleNamespace
from typing import Any, TypedDict
from uuid import uuid4

import pytest
from pydantic import Field, create_model

from tests.tremula.values.transactions import POSTPONED, transact
from tremula import HazardError, Store, put, txn
from tremula.testing import FakeCluster

ANN = {"holder": "ann"}
BOB = {"holder": "bob"}
PAID = {"paid": True}
Other = make_dataclass("Other", [("holder", str)])
Newer = make_dataclass("Newer", [("holder", str), ("paid", bool)])


@pytest.fixture
def name() -> str:
    """A new name for a class, because each message is logged only once."""
    return f"Class{uuid4().hex}"


@pytest.fixture(params=[True, False], ids=["strict", "not_strict"])
def is_strict(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    monkeypatch.setenv("TREMULA_STRICT", str(request.param).lower())
    return bool(request.param)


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
    change: Any,
    keep_unknown: Any,
    expected: Any,
    phrase: Any,
    name: str,
    is_strict: bool,
    caplog: Any,
) -> None:
    """If it does not, it is postponed. With `strict = false`, they are kept as far as possible."""
    hold = make_dataclass(name, [("holder", str)])

    def run(store: Store) -> None:
        store.put("k", change(store.get("k", hold)), keep_unknown=keep_unknown)

    assert transact(ANN | PAID, run) == (POSTPONED if phrase and is_strict else expected)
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
    found = transact(stored, lambda store: store.put("k", change(**store.get("k", hint))))
    assert (found == POSTPONED) == bool(phrase)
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
        (lambda store, hold: txn([], [put("k", hold)]), "k", ANN, "use store.put"),
        (lambda store, hold: put("k", asdict(hold)), "k", ANN, None),
    ],
)
def test_other_keys_and_returned_puts_are_checked(
    write: Any, key: str, expected: Any, phrase: Any, name: str, is_strict: bool, caplog: Any
) -> None:
    """An object takes its fields to another key only on request."""
    hold = make_dataclass(name, [("holder", str)])
    found = transact(ANN | PAID, lambda store: write(store, store.get("k", hold)), key)
    assert found == (POSTPONED if phrase and is_strict else expected)
    check(caplog, phrase)


def test_keeping_needs_a_read(caplog: pytest.LogCaptureFixture) -> None:
    """A put does not read its key."""
    found = transact(ANN | PAID, lambda store: store.put("k", Other("ann"), keep_unknown=True))
    assert found == POSTPONED
    check(caplog, "keeps nothing")


def codec_of(kind: Any) -> Any:
    return SimpleNamespace(dumps=kind.model_dump_json, loads=kind.model_validate_json)


def test_a_codec_drops_unknown_fields_only_on_request(name: str) -> None:
    """A hook is postponed, and a client gets an error."""
    codec = codec_of(create_model(name, holder=(str, ...)))

    def run(store: Store, **options: Any) -> None:
        store.collection("holds").put(1, ANN | PAID)
        holds = store.collection("holds", codec=codec)
        holds.update(1, lambda hold: hold, **options)

    assert transact(0, run) == POSTPONED
    assert transact(0, lambda store: run(store, keep_unknown=False)) == 0
    with FakeCluster() as cluster:
        plain = cluster.client.collection("holds")
        typed = cluster.client.collection("holds", codec=codec)
        plain.put(1, ANN | PAID)
        with pytest.raises(HazardError, match="keep_unknown=False"):
            typed.update(1, lambda hold: hold)
        assert plain.get(1).value == ANN | PAID
        typed.update(1, lambda hold: hold, keep_unknown=False)
        assert plain.get(1).value == ANN


def put_record(store: Store, value: Any) -> None:
    store.collection("accounts", codec=codec_of(type(value))).put(1, value)


def update_record(store: Store, value: Any) -> None:
    store.collection("accounts", codec=codec_of(type(value))).update(1, lambda _: value)


@pytest.mark.parametrize(
    "write",
    [
        lambda store, value: store.put("k", value),
        lambda store, value: store.put("k", {"accounts": [value]}),
        lambda store, value: store.put("k", deque([value])),
        lambda store, value: put("k", value),
        lambda store, value: txn([], [put("k", value)]),
        put_record,
        update_record,
    ],
    ids=count(),
)
def test_a_value_that_its_class_rejects_is_refused(write: Any, name: str, caplog: Any) -> None:
    """The message has the class, and not the value."""
    kind = create_model(name, cents=(int, Field(ge=0)))

    def withdraw(store: Store) -> Any:
        account = store.get("k", kind)
        account.cents -= 130
        return write(store, account)

    transact({"cents": 200}, withdraw)
    assert "cannot read back" not in caplog.text
    with pytest.raises(HazardError, match=f"{name} cannot read back"):
        transact({"cents": 100}, withdraw)
    assert "-30" not in "".join(each for each in caplog.messages if "hazard" in each)


class Address(TypedDict):
    city: str


@pytest.mark.parametrize(("hint", "item"), [(int, 0.5), (str, None), (Address, {})])
def test_a_dataclass_is_checked_by_its_types(hint: Any, item: Any, name: str) -> None:
    """Its constructor does not check them."""
    with pytest.raises(HazardError, match=f"{name} cannot read back"):
        put("k", make_dataclass(name, [("item", hint)])(item))


def test_an_unresolved_annotation_is_named(name: str) -> None:
    """No check of the value would help."""
    with pytest.raises(HazardError, match="'Money' is not defined"):
        put("k", make_dataclass(name, [("price", "Money")])(1))
