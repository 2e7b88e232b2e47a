"""Tracing constructed records runs users' functions sparingly, and loses nothing silently."""

import dataclasses
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, create_model, field_serializer, model_validator

from tests.tremula.values.transactions import POSTPONED, rewrite, transact, update
from tremula import Store


class Member(BaseModel):
    name: str


class Seat(BaseModel):
    number: int


def lowered(members: list[Member]) -> list[Member]:
    return [Member(name=each.name.lower()) for each in members]


def by_name(members: list[Member]) -> list[Member]:
    return sorted(members, key=lambda each: each.name)


def tagged(*names: str) -> dict[str, Any]:
    return {"members": [{"name": name, "tag": name.lower()} for name in names]}


def model(change: Any, hint: Any = list[Member]) -> Any:
    members = Annotated[hint, AfterValidator(change)]
    return create_model("Team", members=(members, ...), notes=(Any, None))


def dataclass(change: Any, hint: Any = list[Member]) -> Any:
    def rebuild(self: Any) -> None:
        self.members[:] = change(self.members)

    return dataclasses.make_dataclass(
        "Team", [("members", hint)], namespace={"__post_init__": rebuild}
    )


class Recorder:
    def __init__(self) -> None:
        self.sizes: list[int] = []

    def lowered(self, members: list[Member]) -> list[Member]:
        self.sizes.append(len(members))
        return lowered(members)


@pytest.mark.parametrize("team", [model, dataclass])
def test_a_get_runs_a_function_once(team: Any) -> None:
    """A put of another value does not trace it either."""
    recorder = Recorder()
    hint = team(recorder.lowered)
    transact(tagged("Zoe", "Ann"), lambda store: store.put("n", str(store.get("k", hint))))
    assert recorder.sizes == [2]


@pytest.mark.parametrize("hint", [list[Member], list[Member | Seat]], ids=["plain", "union"])
def test_a_value_without_unknown_fields_is_not_traced(hint: Any) -> None:
    """The second run is the check of every put."""
    recorder = Recorder()
    update({"members": [{"name": "Zoe"}], "notes": {"a": 1}}, model(recorder.lowered, hint))
    assert recorder.sizes == [1, 1]


@pytest.mark.parametrize("team", [model, dataclass])
def test_a_function_gets_only_the_whole_list(team: Any) -> None:
    """Its side effects must not happen for invented values, or once for each record."""
    recorder = Recorder()
    names = [f"N{number}" for number in range(200)]
    found = rewrite(tagged(*names), team(lambda all: by_name(recorder.lowered(all))))
    assert found["members"] == tagged(*sorted(map(str.lower, names)))["members"]
    assert set(recorder.sizes) == {200}
    assert len(recorder.sizes) <= 4


@pytest.mark.parametrize("team", [model, dataclass])
def test_changes_after_the_get_move_no_field(team: Any) -> None:
    """A list without an annotation for its items is the very one that was parsed."""
    row: Any = dataclasses.make_dataclass("Row", [("cells", list)])
    hint = team(lambda rows: [row(each.cells) for each in rows], list[row])

    def run(store: Store) -> None:
        value: Any = store.get("k", hint)
        value.members[0].cells.append(value.members[1].cells.pop())
        value.members.reverse()
        store.put("k", value, keep_unknown=True)

    found = transact({"members": [{"cells": [], "tag": 0}, {"cells": ["x"], "tag": 1}]}, run)
    assert found["members"] == [{"cells": [], "tag": 1}, {"cells": ["x"], "tag": 0}]


@pytest.mark.parametrize("order", [list, by_name])
def test_records_may_come_from_plain_data(order: Any) -> None:
    """`__post_init__` overwrites the very list that was parsed."""
    team = dataclass(lambda all: order([Member.model_validate(each) for each in all]), list)
    expected = tagged("Zoe", "Ann") if order is list else tagged("Ann", "Zoe")
    assert rewrite(tagged("Zoe", "Ann"), team) == expected


def test_records_of_another_class_get_no_fields() -> None:
    """They only have the places of the stored ones."""
    team = dataclass(lambda all: [Seat(number=n) for n in range(len(all))], list[Member | Seat])
    assert rewrite(tagged("Zoe", "Ann"), team) == POSTPONED


def test_a_placeholder_gets_no_fields(caplog: pytest.LogCaptureFixture) -> None:
    """The list has another length."""
    team = model(lambda all: [m for m in all if m.name.islower()] or [Member(name="guest")])
    assert rewrite(tagged("Zoe", "Ann"), team) == POSTPONED
    assert "separated from their record" in caplog.text


class Order(BaseModel):
    shipping: Member
    billing: Member | None = None

    def model_post_init(self, context: Any) -> None:
        self.billing = self.billing or self.shipping.model_copy()


def test_a_copy_in_another_field_takes_nothing_from_its_original() -> None:
    """Both equal the one stored object."""
    stored = {"shipping": {"name": "Zoe", "tag": 1}}
    assert rewrite(stored, Order) == stored | {"billing": {"name": "Zoe"}}


def test_a_list_may_mix_objects_with_their_short_form() -> None:
    """A string has no unknown fields."""
    team = model(
        lambda all: [Member(name=getattr(each, "name", each).lower()) for each in all],
        list[Member | str],
    )
    found = rewrite({"members": [*tagged("Zoe", "Ann")["members"], "Cy"]}, team)
    assert [each.get("tag") for each in found["members"]] == ["zoe", "ann", None]


def test_records_may_move_between_lists() -> None:
    """A name that both lists have is found in its own."""

    class Club(BaseModel):
        active: list[Member]
        former: list[Member]

        def model_post_init(self, context: Any) -> None:
            self.former = by_name(lowered(self.former + [m for m in self.active if m.name == "Cy"]))
            self.active = by_name(lowered([m for m in self.active if m.name != "Cy"]))

    active = [{"name": name, "tag": tag} for tag, name in enumerate(["Zoe", "Cy", "Ann"])]
    found = rewrite({"active": active, "former": [{"name": "Zoe", "tag": 3}]}, Club)
    assert [[each["tag"] for each in members] for members in found.values()] == [[2, 0], [1, 3]]


class Reading(BaseModel):
    at: datetime
    price: Decimal

    @field_serializer("price")
    def format(self, price: Decimal) -> str:
        return f"{price:.2f}"


def test_times_and_decimals_may_change_their_notation() -> None:
    """They still identify their records."""
    stored = [{"at": f"2026-01-0{day}T00:00:00Z", "price": 5, "tag": day} for day in (7, 4)]
    team = model(
        lambda all: [Reading(**dict(each)) for each in sorted(all, key=str)], list[Reading]
    )
    assert [each["tag"] for each in rewrite({"members": stored}, team)["members"]] == [4, 7]


def test_a_copy_does_not_hide_a_later_loss(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A function logs each kind of hazard only once."""
    monkeypatch.setenv("TREMULA_STRICT", "false")

    def run(store: Store) -> None:
        store.put("k", store.get("k", model(lowered)))
        store.put("k", Seat(number=1))

    transact(tagged("Zoe"), run)
    assert "gives unknown fields to another object" in caplog.text
    assert "drops unknown fields" in caplog.text


def rebuilt(rows: Any, change: Any) -> Any:
    """Update records of which a validator makes new ones. "tag" and "_id" are unknown."""
    first = next(iter(rows.values() if isinstance(rows, dict) else rows))
    fields: Any = {name: (Any, ...) for name in first if name not in ("tag", "_id")}
    row: Any = create_model("Row", **fields)

    def rebuild(old: Any) -> Any:
        if isinstance(old, list):
            return [row(**each) for each in change([dict(each) for each in old])]
        return {
            key: row(**each) for key, each in change({k: dict(v) for k, v in old.items()}).items()
        }

    hint = list[row] if isinstance(rows, list) else dict[str, row]
    found = rewrite({"members": rows}, model(rebuild, hint))
    return found if found == POSTPONED else found["members"]


def rows_of(names: str, *values: tuple[Any, ...]) -> list[dict[str, Any]]:
    return [dict(zip(names.split(), each, strict=True), tag=tag) for tag, each in enumerate(values)]


def sorted_by(name: str, first: int | None = None) -> Any:
    def change(rows: list[Any]) -> list[Any]:
        rows = sorted(rows, key=lambda each: str(each[name]))
        return rows if first is None else [each | {"id": n} for n, each in enumerate(rows, first)]

    return change


def deriving(name: str, *values: Any) -> Any:
    return lambda rows: [each | {name: item} for each, item in zip(rows, values, strict=True)]


@pytest.mark.parametrize(
    ("rows", "change"),
    [
        (rows_of("id name", (2, "zoe"), (5, "ann")), sorted_by("name", 1)),
        (rows_of("id price", (2, 10), (1, 30)), sorted_by("id")),
        (rows_of("kind xy", ("shop", [9, 9]), ("shop", [1, 2])), sorted_by("xy")),
        (rows_of("route", (["LHR", "JFK"],), (["JFK", "LHR"],)), sorted_by("route")),
        (rows_of("lines", ([{"product": 77}],), ([{"product": 31}],)), sorted_by("lines")),
        (rows_of("id _id", ("zoe", "65f1"), ("ann", "77ab")), sorted_by("id")),
        (
            {"Zoe": {"role": "dev", "tag": 0}, "Ann": {"role": "dev", "tag": 1}},
            lambda rows: {key.lower(): rows[key] for key in sorted(rows)},
        ),
        (
            {"zoe": {"rank": 1, "tag": 0}, "ann": {"rank": 0, "tag": 1}},
            lambda rows: {key: rows[key] | {"rank": n} for n, key in enumerate(rows)},
        ),
    ],
)
def test_rebuilt_records_get_what_plain_data_would_keep(rows: Any, change: Any) -> None:
    """Lists, keys and names identify records."""
    assert rebuilt(rows, change) == change(rows)


@pytest.mark.parametrize(
    ("rows", "change"),
    [
        (rows_of("id role", (1, "backup"), (2, "primary")), deriving("role", "primary", "backup")),
        (rows_of("id step", (1, "active"), (2, "todo")), deriving("step", "done", "active")),
        (rows_of("id main", (1, True), (2, False)), deriving("main", False, True)),
        (
            {"zoe": {"role": "owner", "tag": 0}, "ann": {"role": "member", "tag": 1}},
            lambda rows: {
                k: v | {"role": "owner" if k == "ann" else "member"} for k, v in rows.items()
            },
        ),
        (rows_of("title", ("Step 2",), ("Step 1",)), deriving("title", "Step 1", "Step 2")),
        (rows_of("option", ("B",), ("A",)), deriving("option", "A", "B")),
        (rows_of("id role", (1, "leader"), (2, "backup")), deriving("role", "backup", "leader")),
        (
            rows_of("id shift", (1, "night"), (2, "day"), (3, "evening")),
            deriving("shift", "day", "evening", "night"),
        ),
        (
            rows_of("floor medal", (1, "gold"), (1, "silver"), (2, "bronze")),
            deriving("medal", "bronze", "gold", "silver"),
        ),
        (
            rows_of("team points", ("a", 5), ("a", 8), ("b", 3), ("b", 4)),
            deriving("points", 8, 5, 4, 3),
        ),
        (rows_of("start", ("09:00",), ("09:30",)), deriving("start", "09:30", "10:00")),
        (
            rows_of("a b", ("zoe", "bob"), ("bob", "ann")),
            lambda rows: [r | {"a": min(r["a"], r["b"]), "b": max(r["a"], r["b"])} for r in rows],
        ),
    ],
)
def test_derived_values_that_look_sorted_identify_no_record(rows: Any, change: Any) -> None:
    """A function that sorts and renumbers returns the same."""
    assert rebuilt(rows, change) == POSTPONED


@pytest.mark.parametrize(
    ("ids", "select"),
    [
        ((71, 33), sorted_by("id")),
        ((71, 33), lambda rows: [each for each in rows if each["id"] != 71]),
        ((1, 2, 3), lambda rows: [each for each in rows if each["id"] != 1]),
    ],
)
def test_a_string_that_a_position_gives_identifies_no_record(ids: Any, select: Any) -> None:
    """The ids contradict it."""
    roles = ["primary", "backup", "spare"]

    def change(rows: list[Any]) -> list[Any]:
        return [each | {"role": role} for each, role in zip(select(rows), roles, strict=False)]

    assert rebuilt(rows_of("id role", *zip(ids, roles, strict=False)), change) == POSTPONED


def test_lists_in_a_list_may_be_sorted() -> None:
    """Their positions say nothing."""
    team = model(lambda all: sorted(map(lowered, all), key=str), list[list[Member]])
    rows = [tagged("Zoe", "Max")["members"], tagged("Ann", "Bob")["members"]]
    found = rewrite({"members": rows}, team)["members"]
    assert found == [tagged("ann", "bob")["members"], tagged("zoe", "max")["members"]]


class Split(BaseModel):
    owner: Member
    payer: Member

    @model_validator(mode="before")
    @classmethod
    def split(cls, data: Any) -> Any:
        member = data.get("member") or {"name": data.get("name")}
        return {"owner": {"name": member["name"]}, "payer": {"name": member["name"]}} | data


@pytest.mark.parametrize(
    "stored", [{"member": {"name": "Zoe", "tag": 1}}, {"name": "Zoe", "settings": {"dark": True}}]
)
def test_a_migration_may_make_two_records_of_other_fields(stored: Any) -> None:
    """The old fields stay, and an unrelated object is copied nowhere."""
    assert update(stored, Split) == {"owner": {"name": "Zoe"}, "payer": {"name": "Zoe"}} | stored
