"""Values whose JSON leaves something out: excluded fields, and the zones of times."""

import json
from datetime import datetime
from typing import Annotated, Any, Self
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    PlainSerializer,
    PrivateAttr,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from tests.harness.cli_node import running_node
from tests.tremula.workflows.workers import LONG, suspended, working
from tremula import HazardError, HookContext, JobContext, Run, hook, job, publish, put, workflow
from tremula.testing import FakeCluster
from tremula.values.typed_json import decode, decode_result, encode_result

AT = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))
SECRET = "hunter2"


class User(BaseModel):
    name: str
    password: str = Field(exclude=True)
    token: SecretStr | None = Field(None, exclude=True)
    note: str = Field(exclude_if=lambda note: note == SECRET)
    _session: str = PrivateAttr("")

    @model_validator(mode="after")
    def check(self) -> Self:
        assert self.password != self.name
        return self


class Team(BaseModel):
    members: list[User]
    founded: datetime = AT
    share: Annotated[float, PlainSerializer(lambda number: round(number, 1))] = 0.123


def team() -> Team:
    user = User(name="ann", password=SECRET, token=SecretStr(SECRET), note=SECRET)
    user._session = SECRET
    return Team(members=[user])


def check_team(found: Team) -> None:
    (user,) = found.members
    assert (vars(user), user._session) == ({"name": "ann", "token": None}, "")
    assert (repr(found.founded), found.share) == (repr(AT), 0.1)


def test_a_result_lacks_what_its_class_leaves_out() -> None:
    """Other data still needs each required field, and so do the other fields of a result."""
    data = encode_result(team(), Team)
    assert SECRET not in json.dumps(data)
    check_team(decode_result(data, Team))
    with pytest.raises(ValidationError, match="password"):
        decode(data, Team)
    with pytest.raises(ValidationError, match="name"):
        decode_result({}, User)


def test_validators_that_need_an_excluded_field_are_skipped() -> None:
    """The writer's value has passed them."""

    class Form(BaseModel):
        password: str = Field(exclude=True)
        name: str

        @model_validator(mode="before")
        @classmethod
        def strip(cls, data: Any) -> Any:
            return data | {"password": data["password"].strip()}

        @field_validator("name")
        @classmethod
        def check(cls, name: str, info: ValidationInfo) -> str:
            assert name != info.data["password"]
            return name

    data = encode_result(Form(password=SECRET, name="ann"), Form)
    assert vars(decode_result(data, Form)) == {"name": "ann"}


def test_a_union_prefers_the_class_that_has_all_of_its_fields() -> None:
    """The other would fit too, without its excluded field."""

    class Guest(BaseModel):
        name: str

    class Member(Guest):
        password: str = Field(exclude=True)

    class Visit(BaseModel):
        by: Member | Guest

    visit = Visit(by=Guest(name="ann"))
    assert decode_result(encode_result(visit, Visit), Visit) == visit


def test_a_result_that_its_reader_would_change_is_refused() -> None:
    """The serializer does not excuse the validator."""

    class Login(Team):
        hashed: Annotated[str, AfterValidator(lambda text: f"hash({text})")]

    with pytest.raises(HazardError, match="hashed") as caught:
        encode_result(Login(members=[], hashed="a"), Login)
    assert caught.value.kind == "incomplete_result"


def test_jobs_and_hooks_return_and_publish_such_models(fake_cluster: FakeCluster) -> None:
    """Only a key refuses one, because it would lose the only copy."""

    @job("teams")
    def load(job: JobContext) -> Team:
        return team()

    @hook("teams")
    def find(context: HookContext) -> Team:
        return team()

    handle = fake_cluster.client.submit(load)
    fake_cluster.run_jobs(load)
    check_team(handle.wait())
    fake_cluster.run_hooks(find)
    check_team(fake_cluster.client.call(find))

    class Cached(BaseModel):
        secret: str = Field("", exclude=True)

    assert publish("t", Cached(secret=SECRET)) == publish("t", {})
    with pytest.raises(HazardError, match="secret"):
        put("k", Cached(secret=SECRET))


def test_a_loose_time_is_plain_for_readers_that_are_not_known(fake_cluster: FakeCluster) -> None:
    """A hook that is called as a function gets the zone."""

    @hook("meetings")
    def plan(context: HookContext, times: dict[str, list[datetime]]) -> str:
        return repr(times["at"][0])

    assert publish("t", {"at": [AT]}) == publish("t", {"at": [AT.isoformat()]})
    assert put("k", AT) == put("k", json.dumps(AT.isoformat()))
    fake_cluster.run_hooks(plan)
    assert fake_cluster.client.call(plan, {"at": [AT]}) == repr(AT)
    plain = fake_cluster.client.call("plan", {"at": [AT]}, idempotency_key="k", topic="meetings")
    assert fake_cluster.client.call(plan, {"at": [AT]}, idempotency_key="k") == plain != repr(AT)


@pytest.mark.slow
async def test_a_run_sees_the_same_in_its_replay(tmp_path: Any) -> None:
    """The journal has no secret, and a signal keeps its zones."""
    calls, seen = [], []

    def load() -> Team:
        calls.append("load")
        return team()

    @workflow("teams")
    async def found(run: Run) -> Team:
        seen.append(await run.step("load", load))
        signal = await run.wait_for_signal("go")
        assert repr(signal.content(dict[str, datetime])) == repr({"at": AT})
        assert signal.content() == {"at": AT.isoformat()}
        return await run.step("again", load)

    with running_node(tmp_path) as endpoint:
        async with working(endpoint, found) as client:
            handle = await client.start_workflow(found)
            await suspended(handle)
            await handle.signal("go", {"at": AT})
            check_team(await handle.wait(timeout=LONG))
            assert SECRET not in repr(await handle.timeline())
    assert (len(calls), len(seen)) == (2, 2)
    for each in seen:
        check_team(each)
