"""A field falls back from its aliases to its name in Python, unless that name means another."""

from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, create_model
from pydantic.alias_generators import to_camel

from tests.tremula.values.transactions import update
from tremula.values.typed_json import decode, encode_as

ID = "12345678-1234-5678-1234-567812345678"


class Document(BaseModel):
    id: str | None = Field(None, alias="_id")


class Required(BaseModel):
    id: str = Field(alias="_id")


class Device(BaseModel):
    id: UUID


class Grown(BaseModel):
    id: str
    added_later: int = 0


def model_with(hint: Any) -> Any:
    return create_model("Holder", part=(hint, ...))


def dataclass_with(hint: Any) -> Any:
    return make_dataclass("Holder", [("part", hint)])


HOLDERS = pytest.mark.parametrize("holder", [model_with, dataclass_with])


@pytest.mark.parametrize(
    "options",
    [
        {"alias": "_id"},
        {"alias": "_id", "min_length": 3},
        {"validation_alias": AliasPath("ids", 0), "serialization_alias": "_id"},
        {"validation_alias": AliasChoices("pk", "_id"), "serialization_alias": "_id"},
    ],
)
def test_a_name_is_read_only_if_its_value_is_valid(options: dict[str, Any]) -> None:
    """Otherwise it is an unknown field, which every put keeps."""
    kind = create_model("Made", id=(str | None, Field(None, **options)))
    assert update({"id": "abc"}, kind) == {"_id": "abc"}
    assert decode({"id": 17}, kind).id is None
    assert update({"id": 17}, kind) == {"_id": None, "id": 17}
    assert update({"_id": None, "id": 17}, kind) == {"_id": None, "id": 17}


@HOLDERS
@pytest.mark.parametrize("hint", [Document, Document | None, Document | Device], ids=str)
def test_an_invalid_name_does_not_affect_other_objects(holder: Any, hint: Any) -> None:
    """Its neighbours were stored before the alias."""
    found = update({"part": [{"id": "a"}, {"id": 17}, {"id": "b"}]}, holder(list[hint]))
    assert found["part"] == [{"_id": "a"}, {"_id": None, "id": 17}, {"_id": "b"}]


def test_an_invalid_name_does_not_affect_other_fields(caplog: pytest.LogCaptureFixture) -> None:
    """The log names it, and the object around it is still read."""

    class Account(BaseModel, alias_generator=to_camel):
        owner_id: int = 0
        cents_left: int = 0
        last_document: Document | None = None

    found = update({"owner_id": "ann", "cents_left": 5, "last_document": {"id": 17}}, Account)
    last = {"_id": None, "id": 17}
    assert found == {"ownerId": 0, "owner_id": "ann", "centsLeft": 5, "lastDocument": last}
    assert "'owner_id' in Account" in caplog.text


def test_a_dataclass_in_a_model_keeps_an_invalid_name() -> None:
    """It has the aliases of that model."""

    @dataclass
    class Owner:
        user_id: int = 0

    class Account(BaseModel, alias_generator=to_camel):
        owner: Owner

    assert update({"owner": {"user_id": "a"}}, Account) == {"owner": {"userId": 0, "user_id": "a"}}


def test_validators_decide_what_is_valid() -> None:
    """One converts the value, one fails on its type, and one rejects the whole object."""

    def with_validator(function: Any) -> Any:
        hint = Annotated[str, pydantic.BeforeValidator(function)]
        return create_model("Made", id=(hint, Field("", alias="_id")))

    class Checked(Document):
        @pydantic.model_validator(mode="after")
        def check(self) -> "Checked":
            assert self.id != "foreign"
            return self

    assert decode({"id": 17}, with_validator(str)).id == "17"
    assert decode({"id": 17}, with_validator(lambda value: value.strip())).id == ""
    found = decode({"part": [{"id": "foreign"}, {"id": "a"}]}, model_with(list[Checked]))
    assert [each.id for each in found.part] == [None, "a"]


def test_a_failure_of_a_validator_is_no_rejection() -> None:
    """The field must not get its default because a service is down."""

    def look_up(value: str) -> str:
        raise ConnectionError

    hint = Annotated[str, pydantic.AfterValidator(look_up)]
    with pytest.raises(ConnectionError):
        decode({"id": "a"}, create_model("Made", id=(hint, Field("", alias="_id"))))


def test_the_error_of_a_required_field_is_about_its_value() -> None:
    """To call the field missing would hide the cause."""
    with pytest.raises(ValueError, match="valid string"):
        decode({"id": 17}, Required)


@pytest.mark.parametrize(
    ("extra", "written"), [("allow", {"_id": None, "id": 17}), ("forbid", None)]
)
def test_an_invalid_name_is_an_extra_field(extra: Any, written: Any) -> None:
    """The model's configuration applies to it."""
    kind = create_model(
        "Made", __config__={"extra": extra}, id=(str | None, Field(None, alias="_id"))
    )
    if written:
        assert update({"id": 17}, kind) == written
    else:
        with pytest.raises(ValueError, match="valid string"):
            decode({"id": 17}, kind)


@HOLDERS
@pytest.mark.parametrize("aliased", [Document, Required])
@pytest.mark.parametrize("plain", [Device, Grown])
def test_a_union_prefers_the_owner_of_a_name(holder: Any, aliased: Any, plain: Any) -> None:
    """The order of the members and an unknown field do not matter, and a put renames nothing."""
    for union in (aliased | plain, plain | aliased):
        stored = {"part": {"id": ID, "new": 1}}
        assert type(decode(stored, holder(union)).part) is plain
        written = update(stored, holder(union))["part"]
        assert written.items() >= stored["part"].items()
        assert "_id" not in written


@pytest.mark.parametrize("holder", [model_with, dataclass_with, lambda hint: dict[str, hint]])
@pytest.mark.parametrize("aliased", [Document, Required])
@pytest.mark.parametrize(
    ("around", "stored"),
    [
        (lambda kind: list[kind], [{"id": ID}]),
        (lambda kind: dict[str, kind | None], {"a": {"id": ID}}),
        (lambda kind: Annotated[kind, "note"], {"id": ID}),
        (model_with, {"part": {"id": ID}}),
        (dataclass_with, {"part": {"id": ID}}),
    ],
)
def test_a_union_looks_inside_its_members(
    holder: Any, aliased: Any, around: Any, stored: Any
) -> None:
    """A put would otherwise rename the field."""
    union = around(aliased) | around(Device)
    assert update({"part": stored}, holder(union)) == {"part": stored}


def test_the_owner_of_a_name_can_be_a_result() -> None:
    """Its writer reads it back, and would refuse another class."""
    kind = model_with(Document | Device)
    assert encode_as(kind(part=Device(id=UUID(ID))), kind) == {"part": {"id": ID}}


@HOLDERS
def test_a_union_falls_back_for_each_object(holder: Any) -> None:
    """The owner of the name rejects the first one, which was stored before the alias."""
    stored = {"part": [{"id": "a", "new": 1}, {"id": ID}]}
    found = update(stored, holder(list[Document | Device]))
    assert found["part"] == [{"_id": "a", "new": 1}, {"id": ID}]


@HOLDERS
def test_a_union_falls_back_if_the_owner_would_ignore_more(holder: Any) -> None:
    """Only the class with the alias has the title."""
    titled = create_model("Titled", __base__=Document, title=(str, ...))
    found = update({"part": {"id": "a", "title": "t"}}, holder(Grown | titled))
    assert found["part"] == {"_id": "a", "title": "t"}


@HOLDERS
@pytest.mark.parametrize("alias", [None, "number"])
def test_a_union_prefers_a_member_that_skips_no_name(holder: Any, alias: str | None) -> None:
    """The first member would be valid without the name."""
    numbered = create_model("Numbered", id=(int, Field(alias=alias)))
    assert decode({"part": {"id": 17}}, holder(Document | numbered)).part.id == 17


def test_a_discriminator_decides_before_the_names() -> None:
    """The other member has the name as its own."""
    old = create_model("Old", __base__=Document, kind=(Literal["old"], ...))
    other = create_model("Other", __base__=Grown, kind=(Literal["other"], ...))
    kind = model_with(Annotated[old | other, Field(discriminator="kind")])
    assert decode({"part": {"kind": "old", "id": "a"}}, kind).part.id == "a"


@HOLDERS
def test_a_dict_owns_all_of_its_names(holder: Any) -> None:
    """Reading it as the class would rename them."""
    for union, part in (
        (Required | dict[str, str], {"id": "a"}),
        (list[Required] | list[dict[str, str]], [{"id": "a"}]),
    ):
        assert update({"part": part}, holder(union)) == {"part": part}
    assert decode({"_id": "a"}, Required | dict[str, str]) == Required(_id="a")


def test_an_alias_wins_and_the_name_beside_it_is_kept() -> None:
    """That name belongs to another program."""
    assert update({"_id": "a", "id": "b"}, Document | Device) == {"_id": "a", "id": "b"}


def test_a_union_keeps_a_name_if_the_closest_member_is_invalid() -> None:
    """Only its constraint shows that the object is not its own. A model then renames nothing."""
    union = Document | create_model("Long", id=(str, Field(min_length=9)))
    assert update({"id": "a"}, union) == {"_id": "a"}
    assert update({"part": {"id": "a"}}, model_with(union)) == {"part": {"_id": None, "id": "a"}}


@pytest.mark.parametrize("stored", [{"_id": "a"}, {"_id": "a", "new": 1}])
@HOLDERS
def test_an_object_under_its_aliases_is_validated_once(holder: Any, stored: Any) -> None:
    """Only a fallback costs another validation."""
    seen: list[str] = []
    hint = Annotated[str, pydantic.AfterValidator(seen.append)]
    kind = create_model("Made", id=(hint, Field("", alias="_id")))
    decode({"part": stored}, holder(kind | Device))
    assert seen == ["a"]


@pytest.mark.parametrize(
    "plain", [Device, Grown, make_dataclass("Plain", [("id", str), ("n", int, 0)])]
)
def test_a_union_at_the_top_prefers_the_owner_of_a_name(plain: Any) -> None:
    """The owner may also be a dataclass."""
    for union in (Document | plain, plain | Document):
        assert type(decode({"id": ID}, union)) is plain
        assert update({"id": ID}, union)["id"] == ID


def test_a_validator_sees_the_other_fields_of_its_object() -> None:
    """Without them, it would reject a valid name."""

    class Span(BaseModel, alias_generator=to_camel):
        first_day: int = 0
        last_day: int = 0

        @pydantic.field_validator("last_day")
        @classmethod
        def check(cls, day: int, info: pydantic.ValidationInfo) -> int:
            assert day >= info.data["first_day"]
            return day

    assert update({"first_day": 1, "last_day": 2}, Span) == {"firstDay": 1, "lastDay": 2}


def test_a_holder_can_complete_an_object_or_reject_its_fallback() -> None:
    """The class of the object cannot decide these alone."""
    titled = create_model("Titled", __base__=Document, title=(str, ...))
    complete = pydantic.BeforeValidator(lambda data: data | {"title": ""})
    assert decode({"part": {"id": "a"}}, model_with(Annotated[titled, complete])).part.id == "a"

    def check(document: Document) -> Document:
        assert document.id is None
        return document

    kind = model_with(Annotated[Document, pydantic.AfterValidator(check)])
    assert decode({"part": {"id": "a"}}, kind).part.id is None


class Link(BaseModel):
    next_link: "Link | Device | None" = Field(None, alias="next")
    size: int = Field(0, alias="_size")


class Child(BaseModel):
    id: UUID
    parent: "Document | Child | None"


def test_the_work_does_not_double_with_each_level() -> None:
    """Both reads would never end."""
    link: Any = {"size": "invalid"}
    child: Any = None
    for _ in range(40):
        link = {"next_link": link, "size": 1}
        child = {"id": ID, "parent": child}
    assert decode(link, Link).model_dump_json().count('"size":1') == 40
    assert decode(child, Child).model_dump(mode="json") == child
