"""Pydantic models arrive unchanged, or are refused."""

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from re import Pattern
from typing import Annotated, Any, Generic, Literal, NamedTuple

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, PrivateAttr, RootModel
from typing_extensions import TypedDict

from tests.tremula.values.typed_json.samples import REPEATED, Login, Size, T, store_and_restore
from tremula import Effect, put
from tremula.values.typed_json import decode, encode, encode_as_own_type


class Retry(BaseModel):
    seconds: int = Field(0, serialization_alias="retryAfter")


class Paths(BaseModel, extra="forbid"):
    first: str = Field(validation_alias=AliasPath("names", 0))
    last: str = Field(validation_alias=AliasPath("names", -1))
    user: int = Field(validation_alias=AliasPath("user", "id"))
    age: int = Field(0, validation_alias=AliasChoices("years", AliasPath("life", "years")))


class Shifted(BaseModel):
    pk: int = Field(serialization_alias="id")
    id: int = Field(serialization_alias="external_id")


class Cat(BaseModel):
    kind: Literal["cat"] = Field("cat", serialization_alias="type")
    lives: int = Field(0, serialization_alias="n")


class Dog(BaseModel):
    kind: Literal["dog"] = Field("dog", serialization_alias="type")
    bones: int = Field(0, serialization_alias="n")


class Chain(BaseModel, Generic[T]):
    item: T = Field(serialization_alias="Item")
    rest: "Chain[T] | None" = None


class Square(BaseModel, extra="forbid"):
    side: int
    _lock: Any = PrivateAttr(default_factory=threading.Lock)
    _visits: int = 0

    @pydantic.computed_field
    @cached_property
    def area(self) -> int:
        return self.side**2


@pydantic.dataclasses.dataclass
class Parcel:
    grams: int = Field(alias="weight")


@dataclass
class Plain:
    some_number: int = 0


class Row(TypedDict):
    retry: Retry


class Pair(NamedTuple):
    number: int
    retry: Retry


RETRY = Retry(seconds=30)
UPPER = pydantic.AliasGenerator(serialization_alias=str.upper)
PATHS = {"names": ["Ada", "King", "Lovelace"], "user": {"id": 7}, "years": 36}


def holding(hint: Any, value: Any, field: Any = ..., **config: Any) -> BaseModel:
    return pydantic.create_model("Holder", __config__=config, item=(hint, field))(item=value)


def visited() -> Square:
    square = Square(side=1)
    square._visits = 1
    return square


@pytest.mark.parametrize(
    "value",
    [
        RETRY,
        Paths(**PATHS),
        Shifted(pk=1, id=2),
        Chain[Retry](item=RETRY, rest={"item": RETRY}),
        RootModel[dict[int, list[Retry]]]({1: [RETRY]}),
        Parcel(weight=3),
        holding(Parcel, Parcel(weight=3)),
        holding(Cat | Dog, Dog(bones=2)),
        holding(Cat | Dog, Dog(bones=2), Field(discriminator="kind")),
        holding(list[Cat] | list[Dog] | int, [Dog(bones=2)]),
        holding(tuple[Sequence[Retry], Row, Pair], ([RETRY], {"retry": RETRY}, Pair(1, RETRY))),
        holding(Plain, Plain(3), alias_generator=UPPER),
        holding(int, 3, Field(0, alias="n"), validate_by_alias=False, validate_by_name=True),
        holding(Decimal | str, Decimal(1)),
        holding(Size, Size.BIG, use_enum_values=True),
        holding(pydantic.Json[list[int]], "[1]"),
        holding(pydantic.Base64Bytes, b"/w=="),
        holding(
            tuple[pydantic.HttpUrl, Path, IPv4Address, Pattern], ("http://a.test", "a", 1, "a")
        ),
        holding(tuple[datetime, date], (REPEATED.replace(fold=1), date.min), strict=True),
        holding(tuple[int, timedelta], (10**40, timedelta(200_000, 0, 1))),
        holding(Annotated[str, pydantic.AfterValidator(str.lower)], "A"),
        holding(int, 0, Field(0, exclude=True)),
        pydantic.create_model("Open", __config__={"extra": "allow"})(more=[1]),
    ],
)
def test_a_model_is_restored(value: Any) -> None:
    """Aliases of every kind work at any depth."""
    restored = store_and_restore(value, type(value))
    assert (restored, repr(restored)) == (value, repr(value))


@pytest.mark.parametrize(
    "value",
    [
        visited(),
        holding(int, 30, Field(0, exclude=True)),
        holding(int | None, None, Field(5, exclude=True)),
        holding(Annotated[int, pydantic.AfterValidator(lambda number: number * 2)], 1),
        holding(Annotated[float, pydantic.PlainSerializer(lambda number: round(number))], 1.5),
        holding(Annotated[datetime, pydantic.PlainSerializer(datetime.timestamp)], REPEATED),
        holding(str | Decimal, Decimal(1)),
        holding(float | None, float("nan")),
        holding(Any, float("inf")),
        holding(dict[Any, int], {1: 1, "1": 2}),
        holding(Retry, type("Longer", (Retry,), {})()),
        holding(Effect, put("a", "1")),
    ],
)
def test_a_model_that_would_change_is_refused(value: Any) -> None:
    """The error names the field."""
    with pytest.raises((TypeError, ValueError), match=r"^value\.\w+: |JSON has no|never applied"):
        store_and_restore(value, type(value))


def test_an_effect_in_a_model_is_refused_without_an_annotation() -> None:
    """Nothing is read back then."""
    with pytest.raises(TypeError, match="never applied"):
        encode(holding(Any, {"later": [put("a", "1")]}))


def test_derived_attributes_are_not_compared() -> None:
    """The reader has its own lock, and computes the area again."""
    square = Square(side=3)
    assert square.area == store_and_restore(square, Square).area == 9


def test_the_stored_form_is_that_of_version_0_4() -> None:
    """It must not be read back as 0."""
    assert encode(RETRY) == {"retryAfter": 30}
    assert decode({"retryAfter": 30}, Retry) == RETRY
    assert decode({"retryAfter": 30}, Cat | Retry) == RETRY


@pytest.mark.parametrize(
    ("data", "kind"), [({"seconds": 30}, Retry), (PATHS, Paths), ({"pk": 1, "id": 2}, Shifted)]
)
def test_data_with_validation_names_is_read_as_pydantic_does(data: Any, kind: Any) -> None:
    """Such data comes from the command line, or from another language."""
    assert decode(data, kind) == kind.model_validate(data)


def test_a_record_for_an_unknown_reader_is_checked_against_its_class() -> None:
    """Only a silent change is a reason to refuse it."""
    assert encode_as_own_type(Plain("misannotated")) == {"some_number": "misannotated"}
    with pytest.raises(TypeError, match="masks a SecretStr"):
        encode_as_own_type(Login(password="secret"))


def test_unset_fields_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    """A reader that excludes unset fields would turn the notifications on."""

    class UserPatch(BaseModel):
        email: str | None = None
        notify: bool = True

    store_and_restore(UserPatch(email=None, notify=True), UserPatch)
    assert not caplog.messages
    for _ in range(2):
        store_and_restore([UserPatch(email="a")], list[UserPatch])
    assert caplog.text.count("unset fields of UserPatch") == 1
