"""Tracing constructed records runs users' functions sparingly, and loses nothing silently."""

import dataclasses
import sys
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, create_model

from tests.tremula.values.transactions import transact, update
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


def test_a_list_that_keeps_its_order_is_only_read_whole() -> None:
    """The number of runs does not grow with it."""
    recorder = Recorder()
    names = [f"N{number}" for number in range(20)]
    assert update(tagged(*names), model(recorder.lowered)) == tagged(*map(str.lower, names)) | {
        "notes": None
    }
    assert set(recorder.sizes) == {20}
    assert len(recorder.sizes) < 10


def test_a_function_may_exit_on_a_short_list() -> None:
    """That only rejects a trial."""
    team = dataclass(lambda members: lowered(members) if members[1:] else sys.exit(1))
    assert update(tagged("Zoe", "Ann"), team) == tagged("zoe", "ann")


@pytest.mark.parametrize("team", [model, dataclass])
def test_changes_after_the_get_move_no_field(team: Any) -> None:
    """A list without an annotation for its items is the very one that was parsed."""
    row: Any = dataclasses.make_dataclass("Row", [("cells", list)])
    hint = team(lambda rows: [row(each.cells) for each in rows], list[row])

    def run(store: Store) -> None:
        value: Any = store.get("k", hint)
        value.members[0].cells.append(value.members[1].cells.pop())
        value.members.reverse()
        store.put("k", value)

    found = transact({"members": [{"cells": [], "tag": 0}, {"cells": ["x"], "tag": 1}]}, run)
    assert found["members"] == [{"cells": [], "tag": 1}, {"cells": ["x"], "tag": 0}]


@pytest.mark.parametrize("order", [list, by_name])
def test_records_may_come_from_plain_data(order: Any) -> None:
    """`__post_init__` overwrites the very list that was parsed."""
    team = dataclass(lambda all: order([Member.model_validate(each) for each in all]), list)
    expected = tagged("Zoe", "Ann") if order is list else tagged("Ann", "Zoe")
    assert update(tagged("Zoe", "Ann"), team) == expected


def test_records_of_another_class_get_the_fields_in_their_places(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """As in 0.7, those include the fields of the former class."""
    team = dataclass(lambda all: [Seat(number=n) for n in range(len(all))], list[Member | Seat])
    stored = tagged("Zoe", "Ann")
    seats = [each | {"number": number} for number, each in enumerate(stored["members"])]
    assert update(stored, team) == {"members": seats}
    assert "separated from their record" in caplog.text


def two_or_more(members: list[Member]) -> list[Member]:
    assert len({each.name for each in members}) > 1
    return members


@pytest.mark.parametrize(
    ("names", "change"),
    [
        ("Zoe Ann", lambda all: [m for m in all if m.name.islower()] or [Member(name="guest")]),
        ("Zoe", lambda all: [m for m in all if m.name.islower()] or [Member(name="guest")]),
        ("Zoe Ann", lambda all: by_name(lowered(two_or_more(all)))),
    ],
    ids=["placeholder", "placeholder in its place", "sorted"],
)
def test_untraced_records_are_reported(
    names: str, change: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """They get no fields by their places if the function is seen to replace or sort them."""
    assert "tag" not in str(update(tagged(*names.split()), model(change)))
    assert "separated from their record" in caplog.text
