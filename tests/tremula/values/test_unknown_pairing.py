"""Unknown fields stay with their record, whatever validators and aliases its classes have."""

import dataclasses
from collections.abc import Callable
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID, uuid4

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, Field, create_model
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from tests.tremula.values.transactions import POSTPONED, rewrite, transact, update
from tremula import HookContext, JobContext, hook, job
from tremula.testing import FakeCluster
from tremula.values.typed_json import decode

T = TypeVar("T")
ZOE = {"name": "zoe", "is_admin": True}
ANN = {"name": "ann", "is_admin": False}
# The options of the field `user_name`, and of its class.
ALIASES: list[tuple[dict[str, Any], Any]] = [
    ({}, {}),
    ({}, {"alias_generator": to_camel}),
    ({}, {"alias_generator": to_camel, "populate_by_name": True}),
    ({"alias": "userName"}, {}),
    ({"validation_alias": "userName"}, {}),
    ({"serialization_alias": "userName"}, {}),
    ({"validation_alias": AliasChoices(AliasPath("user", "name"), "userName")}, {}),
]
KINDS = ("dataclass", "slots", "pydantic dataclass", "model")


def make_class(kind: str, fields: dict[str, Any], config: Any, after: Any = None) -> Any:
    if kind == "model":
        methods = {"model_post_init": lambda self, _: after(self)} if after else {}
        base = type("Base", (BaseModel,), {"model_config": config, **methods})
        return create_model("Made", __base__=base, **fields)
    namespace = {"__post_init__": after} if after else {}
    namespace["__annotations__"] = {name: hint for name, (hint, _) in fields.items()}
    made = type("Made", (), namespace | {name: default for name, (_, default) in fields.items()})
    if kind == "pydantic dataclass":
        return pydantic.dataclasses.dataclass(made, config=config)
    return dataclasses.dataclass(made, slots=kind == "slots")


def name_of(member: Any) -> Any:
    if not isinstance(member, dict):
        return member.user_name
    return member.get("user_name") or member.get("userName") or member["user"]["name"]


def rearranging(change: Callable[[list[Any]], list[Any]]) -> Callable[[Any], Any]:
    """Return a function that changes a list, or gives the values of a dict other keys, in place."""

    def rearrange(members: Any) -> Any:
        if isinstance(members, list):
            members[:] = change(members)
        else:
            changed = dict(zip(members, change([*members.values()]), strict=False))
            members.clear()
            members.update(changed)
        return members

    return rearrange


CHANGES = [
    list,
    lambda members: sorted(members, key=name_of),
    lambda members: sorted(members, key=name_of, reverse=True)[:3],
    lambda members: [each for each in members if name_of(each) != "ann"],
]


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(st.data())
def test_generated_classes_keep_each_field_with_its_record(data: st.DataObject) -> None:
    """The result is what the same function makes of the plain data."""
    inner, outer = data.draw(st.tuples(st.sampled_from(KINDS), st.sampled_from(KINDS)))
    options, config = data.draw(st.sampled_from(ALIASES if inner in KINDS[2:] else ALIASES[:1]))
    rearrange = rearranging(data.draw(st.sampled_from(CHANGES)))
    people = st.sampled_from(["ann", "bob", "cy", "dee"])  # a, b, c would be labels that count up
    names = data.draw(st.lists(people, max_size=5, unique=inner == "slots"))
    spellings = st.sampled_from(["user_name", "userName"] if options or config else ["user_name"])
    members: Any = [
        {data.draw(spellings): name, "role": {"level": 1, "tag": tag}, "tag": tag}
        for tag, name in enumerate(names)
    ]
    role = make_class(inner, {"level": (int, 0)}, {})
    default = Field("", **options) if options else ""
    member = make_class(inner, {"user_name": (str, default), "role": (role, None)}, config)
    hint: Any = list[member]
    if data.draw(st.booleans()):
        hint = dict[int, member]
        members = {str(index): each for index, each in enumerate(members)}
    validators = [None, pydantic.AfterValidator, pydantic.BeforeValidator]
    validator = data.draw(st.sampled_from(validators if outer == "model" else [None]))
    if validator:
        hint = Annotated[hint, validator(rearrange)]
    if outer == "model" and data.draw(st.booleans()):
        hint = Annotated[hint, pydantic.WrapSerializer(lambda value, write: write(value))]
    team = make_class(
        outer,
        {"all_members": (hint, None)},
        data.draw(st.sampled_from([{}, {"alias_generator": to_camel}])),
        None if validator else lambda self: rearrange(self.all_members),
    )

    # Inside a model, a record with slots counts as a new one.
    keep_unknown = True if inner == "slots" else None
    (found,) = update({"all_members": members}, team, keep_unknown=keep_unknown).values()

    def summary(members: Any) -> list[object]:
        values = members.values() if isinstance(members, dict) else members
        return [(name_of(each), each["tag"], each["role"]) for each in values]

    # A pydantic dataclass changes a copy, and then gets its fields as they were stored.
    expected = members if outer == "pydantic dataclass" else rearrange(members)
    assert summary(found) == summary(expected)


class Member(BaseModel):
    name: str
    rank: int = 0
    token: UUID = Field(default_factory=uuid4)


def by_name(members: list[Any]) -> list[Any]:
    return sorted(members, key=lambda each: each.name)


def ranked(members: list[Member]) -> list[Member]:
    return [each.model_copy(update={"rank": rank}) for rank, each in enumerate(by_name(members))]


def admins(members: list[Any]) -> dict[str, Any]:
    return {each["name"]: each.get("is_admin") for each in members}


@pytest.mark.parametrize(
    "functions",
    [
        [pydantic.AfterValidator(ranked)],
        [pydantic.AfterValidator(lambda all: [Member(**dict(each)) for each in by_name(all)])],
        [pydantic.AfterValidator(by_name), pydantic.PlainSerializer(lambda all: all[::-1])],
    ],
)
def test_a_model_may_change_rebuild_or_reorder_its_records(functions: list[Any]) -> None:
    """A serializer is followed too."""
    team = create_model("Team", members=(Annotated[list[Member], *functions], ...))
    stored = [each | {"rank": 0, "token": str(UUID(int=1))} for each in (ZOE, ANN)]
    assert admins(rewrite({"members": stored}, team)["members"]) == admins(stored)


@pytest.mark.parametrize("kind", ["model", "dataclass"])
def test_a_record_may_get_a_random_value(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """No two reads of it are equal."""

    def stamp(self: Any) -> None:
        self.token = self.token or uuid4().hex

    member = make_class(kind, {"name": (str, ""), "token": (str, "")}, {}, stamp)
    hint = Annotated[list[member], pydantic.AfterValidator(by_name)]
    found = update({"members": [ZOE, ANN]}, create_model("Team", members=(hint, ...)))
    assert admins(found["members"]) == admins([ZOE, ANN])
    assert "hazard" not in caplog.text


def test_a_dataclass_may_sort_the_list_of_a_model() -> None:
    """The model itself runs no function."""
    team = create_model("Team", members=(list[Member], ...))
    sort = rearranging(by_name)
    club = make_class("dataclass", {"team": (team, None)}, {}, lambda self: sort(self.team.members))
    found = update({"team": {"members": [ZOE, ANN]}}, club)
    assert admins(found["team"]["members"]) == admins([ZOE, ANN])


class Sides(TypedDict):
    home: Member
    away: Member


class Match(BaseModel):
    home: Member
    away: Member

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {**data, "away": data["guest"]} if "guest" in data else data

    def model_post_init(self, context: Any) -> None:
        self.home, self.away = by_name([self.home, self.away])


@pytest.mark.parametrize(
    ("hint", "stored"),
    [
        (Match, {"home": ZOE, "away": ANN}),
        (Match, {"home": ANN, "guest": ZOE}),
        (pydantic.RootModel[Sides], {"away": ZOE, "home": ANN}),
    ],
)
def test_records_may_change_fields(hint: Any, stored: Any) -> None:
    """Their random defaults are no obstacle."""
    found = update(stored, hint, keep_unknown=True if "guest" in stored else None)
    assert admins([found["home"], found["away"]]) == admins([ZOE, ANN])


@pytest.mark.parametrize("kind", ["model", "dataclass"])
def test_an_equal_record_from_a_constructor_gets_the_fields(kind: str) -> None:
    """A model may also build it from data without an annotation."""
    person = create_model("Person", name=(str, ...))
    rebuild = rearranging(lambda members: by_name([person(**dict(each)) for each in members]))
    hint = Any if kind == "model" else list[person]
    team = make_class(kind, {"members": (hint, None)}, {}, lambda self: rebuild(self.members))
    assert rewrite({"members": [ZOE, ANN]}, team) == {"members": [ANN, ZOE]}


def renumbering(kind: str, renumber: Any) -> Any:
    row = create_model("Row", rank=(int, ...))
    change = rearranging(lambda rows: [row(rank=n) for n in renumber([r.rank for r in rows])])
    return make_class(kind, {"rows": (list[row], None)}, {}, lambda self: change(self.rows))


@pytest.mark.parametrize("kind", ["model", "dataclass"])
@pytest.mark.parametrize("ranks", [(1, 0), (0, 2, 3), (5, 1, 7)])
@pytest.mark.parametrize("renumber", [sorted, lambda ranks: range(len(ranks))])
def test_numbers_and_places_identify_no_record(kind: str, ranks: Any, renumber: Any) -> None:
    """The function may have sorted the records or their numbers."""
    stored = {"rows": [{"rank": rank, "tag": rank} for rank in ranks]}
    table = renumbering(kind, renumber)
    assert rewrite(stored, table) == (stored if tuple(renumber(ranks)) == ranks else POSTPONED)
    dropped = update(stored, table, keep_unknown=False)
    assert dropped == update(dropped, table) == {"rows": [{"rank": n} for n in renumber(ranks)]}


def lowered(rows: list[Any]) -> list[Any]:
    return [each | {"name": each["name"].lower()} for each in rows]


def numbered(rows: list[Any]) -> list[Any]:
    return [each | {"rank": rank} for rank, each in enumerate(rows)]


def ordered(rows: list[Any]) -> list[Any]:
    return sorted(rows, key=lambda each: each["name"])


def with_ann(rows: list[Any]) -> list[Any]:
    assert any(each["name"] == "ann" for each in rows)
    return rows


@pytest.mark.parametrize("kind", ["model", "slots", "before"])
@pytest.mark.parametrize(
    ("names", "change"),
    [
        ("Zoe Ann Bob", lowered),
        ("Ann ANN Bob", lowered),
        ("Zoe Ann Bob", lambda rows: numbered(ordered(lowered(rows)))),
        ("Zoe Ann Cy", lambda rows: [each for each in lowered(rows) if each["name"] != "ann"]),
        ("Zoe Bob Ann", lambda rows: with_ann(lowered(rows))),
        ("Zoe Ann", lambda rows: ordered(lowered([rows[0], rows[1]]))),
        (
            "Zoe Bob",
            lambda rows: [*lowered([r for r in rows if r["name"]]), {"name": "", "rank": 0}],
        ),
        ("ann Bob cy", lambda rows: ordered(lowered(with_ann(rows)))),
        ("Zoe ann Bob", lambda rows: ordered(lowered(with_ann(rows)))),
        ("Zoe Ann ANN", lambda rows: ordered(lowered(rows))),
        ("bo al cy", ordered),
    ],
)
def test_a_function_may_construct_changed_records(kind: str, names: str, change: Any) -> None:
    """The result is what it makes of the plain data, although it never sees the tags."""
    member = make_class(kind.replace("before", "model"), {"name": (str, ""), "rank": (int, 0)}, {})

    def from_data(rows: list[Any]) -> Any:
        return change([{"name": each["name"], "rank": each["rank"]} for each in rows])

    def rebuild(self: Any) -> None:
        rows = [{"name": each.name, "rank": each.rank} for each in self.members]
        self.members[:] = [member(**each) for each in change(rows)]

    team = make_class(kind, {"members": (list[member], None)}, {}, rebuild)
    if kind == "before":
        hint = Annotated[list[member], pydantic.BeforeValidator(from_data)]
        team = create_model("Team", members=(hint, ...))
    stored = [{"name": name, "rank": 1, "tag": tag} for tag, name in enumerate(names.split())]
    assert rewrite({"members": stored}, team) == {"members": change(stored)}


@pytest.mark.parametrize("swap", [list, by_name])
def test_constructed_records_may_be_nested_or_change_fields(swap: Any) -> None:
    """The outermost class rebuilds two levels."""
    person = create_model("Person", name=(str, ...))
    side = create_model("Side", name=(str, ...), members=(list[person], ...))

    def rebuild(self: Any) -> None:
        self.home, self.away = (
            side(name=old.name.upper(), members=[person(name=p.name.upper()) for p in old.members])
            for old in swap([self.home, self.away])
        )

    match = make_class("model", {"home": (side, ...), "away": (side, ...)}, {}, rebuild)
    members = {"members": [ZOE, ANN]}
    found = rewrite({"home": ZOE | members, "away": ANN | members}, match)
    for records in (found.values(), found["home"]["members"], found["away"]["members"]):
        assert admins(records) == {"ZOE": True, "ANN": False}


def test_a_generic_dataclass_may_construct_records() -> None:
    """Its annotations do not name their class."""

    @dataclasses.dataclass
    class Page(Generic[T]):
        items: list[T]

        def __post_init__(self: Any) -> None:
            self.items[:] = [Member(name=each.name.upper()) for each in self.items]

    found = rewrite({"items": [ZOE, ANN]}, Page[Member])
    assert admins(found["items"]) == {"ZOE": True, "ANN": False}


def test_items_with_the_same_repr_are_not_equal() -> None:
    """A class may hide a field there."""
    person = create_model("Person", name=(str, Field(repr=False)))

    def run(store: Any) -> None:
        copies = [each.model_copy() for each in by_name(store.get("k", list[person]))]
        store.put("k", copies, keep_unknown=True)

    assert transact([ZOE, ANN], run) == [ANN, ZOE]


def test_a_changed_and_rebuilt_record_needs_keep_unknown() -> None:
    """It gets the fields like a copy, even with a random default."""

    def shout(self: Any) -> None:
        self.members[:] = [
            Member(name=each.name.upper(), token=each.token) for each in self.members
        ]

    for kind in ("model", "dataclass"):
        team = make_class(kind, {"members": (list[Member], None)}, {}, shout)
        assert update({"members": [ZOE, ANN]}, team) == POSTPONED
        found = rewrite({"members": [ZOE, ANN]}, team)
        assert admins(found["members"]) == {"ZOE": True, "ANN": False}


@pytest.mark.parametrize("kind", KINDS[2:])
def test_an_alias_may_be_the_name_of_another_field(kind: str) -> None:
    """The other keys tell which names the writer used."""
    fields = {"pk": (int, Field(0, alias="id")), "id": (int, Field(0, alias="external"))}
    shifted = make_class(kind, fields, {})
    for stored in ({"pk": 1, "id": 2}, {"id": 1, "external": 2}):
        found = decode(update(stored, shifted), shifted)
        assert (found.pk, found.id) == (1, 2)


@pytest.mark.parametrize("kind", KINDS[2:])
def test_a_plain_dataclass_has_the_aliases_of_its_holder(kind: str) -> None:
    """It is read in both spellings, also through an AliasPath."""
    user = make_class("dataclass", {"user_id": (int, 0)}, {})
    path = Field(None, validation_alias=AliasPath("users", 0))
    holder = make_class(kind, {"owner": (user, path)}, {"alias_generator": to_camel})
    for name in ("user_id", "userId"):
        for stored in ({"owner": {name: 7, "x": 1}}, {"users": [{name: 7, "x": 1}]}):
            assert list(update(stored, holder)["owner"].values()) == [7, 1]


def test_a_union_prefers_the_class_that_reads_a_name() -> None:
    """The other one has it only in Python."""
    camel = create_model("Camel", user_id=(int, Field(alias="userId")))
    snake = create_model("Snake", user_id=(int, ...))
    assert type(decode({"user_id": 7}, camel | snake)) is snake
    assert type(decode({"user_id": 7}, pydantic.RootModel[camel | snake]).root) is snake


class Linked(BaseModel):
    id: str | None = Field(None, alias="external_id")


def test_a_payload_is_not_read_by_names_in_python(fake_cluster: FakeCluster) -> None:
    """Its sender has an `id` of its own."""
    received = []

    @hook("t")
    def on_event(context: HookContext, linked: Linked) -> None:
        received.append(linked.id)

    @job("q")
    def link(job: JobContext, linked: Linked) -> None:
        received.append(linked.id)

    fake_cluster.client.publish("t", {"id": 7})
    fake_cluster.client.submit("q", "link", {"linked": {"id": "7"}})
    fake_cluster.run_hooks(on_event)
    fake_cluster.run_jobs(link)
    assert received == [None, None]
