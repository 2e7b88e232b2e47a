"""Values whose writer or reader has an inexact annotation, or none."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal, InvalidOperation
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tests.harness.cli_node import running_node
from tests.tremula.workflows.workers import LONG, suspended, working
from tremula import JobContext, Run, job, start_workflow, submit, workflow
from tremula.outbox import rows
from tremula.values.typed_json import Severity, decode, encode_as
from tremula.workflows.fingerprints import of_children

ID = UUID(int=1)
AT = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))
SUFFIXED = "2027-10-31T02:30:00+01:00[Europe/Paris][_fold=1]"
UNTYPED = {"at": AT.isoformat(), "note": SUFFIXED}
ON_NODE = """
import datetime, json
from tremula import job

class Calendar:
    @job("node")
    def untyped(self, job):
        assert job.content() == job.payload() == json.loads(job.data)
        return job.content()

    @job("node")
    async def typed(self, job, at: datetime.datetime, note: str) -> datetime.datetime:
        return at

untyped, typed = Calendar().untyped, Calendar().typed
"""


@dataclass
class Booking:
    at: datetime
    note: str = SUFFIXED  # only looks like a time


class Account(pydantic.BaseModel):
    at: datetime = AT
    cached: int = pydantic.Field(0, exclude=True)


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("loose")
    (directory / "loose_on_node.py").write_text(ON_NODE)
    with running_node(directory, '[hooks]\nmodules = ["loose_on_node"]\n') as address:
        yield address


async def test_a_result_that_changes_is_kept(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The first run sees what a replay does, and the log names the change."""
    seen = []

    def create() -> str:
        return ID

    def load() -> Account:
        return Account(cached=1)

    class Shop:
        @workflow("loose")
        async def child(self, run: Run, order: str) -> list[str]:
            return [order, ID]

    @workflow("loose")
    async def parent(run: Run) -> Any:
        seen.append([await run.step(each.__name__, each) for each in (create, load)])
        await run.wait_for_signal("go")
        return await run.child("child", Shop.child, ID)

    async with working(endpoint, parent, Shop().child) as client:
        handle = await client.start_workflow(parent)
        await suspended(handle)
        await handle.signal("go", Booking(AT, ID))
        assert await handle.wait(timeout=LONG) == [str(ID)] * 2
    assert seen[0] == seen[1] == [str(ID), Account()]
    assert "UUID would be read as str" in caplog.text


@pytest.mark.slow
async def test_only_typed_readers_get_the_zone(endpoint: str) -> None:
    """The writer knows none of them."""

    @job("zones")
    def untyped(job: Any) -> Any:
        assert job.content() == json.loads(job.data)
        return job.content()

    @workflow("zones")
    async def typed(run: Run, booking: Booking) -> Booking:
        assert repr(booking.at) == repr(AT)
        return booking

    @workflow("zones", max_attempts=1)
    async def parent(run: Run, booking: dict[str, Any]) -> Booking:
        signal = await run.wait_for_signal("go")
        assert booking == signal.content() == signal.content(dict[str, str]) == UNTYPED
        targets = (untyped, "node/untyped", "zones/typed", "node/typed")
        children = [start_workflow(each, signal.content(Booking)) for each in targets]
        assert await run.gather("all", children) == [UNTYPED] * 3 + [AT.isoformat()]
        return await run.child("passed on", typed, booking)

    async with working(endpoint, parent, typed, untyped) as client:
        handle = await client.start_workflow("zones/parent", Booking(AT), id="1")
        await handle.signal("go", Booking(AT))
        assert await handle.wait(timeout=LONG) == UNTYPED
        found = await client.find_run(parent, "1")
        assert repr(await found.wait(timeout=LONG)) == repr(Booking(AT))


def test_a_zoned_payload_is_that_of_version_0_5_to_others() -> None:
    """Its workers parse it alike, and its journals and unique keys still match."""

    @workflow("q")
    async def remind(run: Run, at: datetime) -> None: ...

    new = start_workflow(remind, AT, unique=True)
    old = submit("q", "remind", SUFFIXED, unique=True)
    assert json.loads(new.arguments[2]) == SUFFIXED
    assert (of_children([new]), new.arguments[-1]) == (of_children([old]), old.arguments[-1])
    assert new.arguments[2] in rows.decode(rows.encode(new))


def test_a_tolerated_change_hides_no_worse_one() -> None:
    """An input may be converted, but must be complete."""
    with pytest.raises(TypeError, match="bytes would be read as str"):
        encode_as([ID, b"a"], list[str], Severity.LOST)
    with pytest.raises(TypeError, match="cached"):
        start_workflow("q/f", Account(cached=1))


@pytest.mark.parametrize(
    ("data", "hint", "error"), [("x", Decimal, InvalidOperation), (1e30, timedelta, OverflowError)]
)
def test_an_invalid_number_raises_the_errors_of_both_releases(
    data: Any, hint: Any, error: Any
) -> None:
    """Workflows catch them around `content(Type)`."""
    with pytest.raises(error) as caught:
        decode(data, hint)
    assert isinstance(caught.value, ValueError)


def test_constraints_outside_a_model_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    """Enforcing them would refuse jobs that have always run."""

    @job("q")
    def restock(job: JobContext, counts: list[pydantic.PositiveInt]) -> None: ...

    submit(restock, [-1])
    assert "annotations of restock are not checked" in caplog.text


async def test_a_forwarded_time_keeps_its_zone(endpoint: str) -> None:
    """It passes through a job without annotations, and one that takes it as a string."""

    @job("forwarding")
    async def untyped(job: JobContext):
        return (await job.client.submit("forwarding", "as_text", job.content())).id

    @job("forwarding")
    async def as_text(job: JobContext, at: str, note: str):
        return {1: (at,)}

    async with working(endpoint, untyped, as_text) as client:
        first = await client.submit("forwarding", "untyped", encode_as(Booking(AT), Booking))
        second = client.job("forwarding", await first.wait(timeout=LONG))
        result = await second.wait(timeout=LONG)
    assert result == {"1": [AT.isoformat()]}
    assert repr(decode(result["1"], list[datetime])) == repr([AT])


def test_none_is_no_input_unless_the_job_takes_it() -> None:
    """Then only an omitted input leaves its default in place."""

    @job("q")
    def export(job: JobContext, limit: int | None = 10) -> None: ...

    @job("q")
    def count(job: JobContext, limit: int = 10) -> None: ...

    assert start_workflow(count, None) == start_workflow(count) == submit(count)
    assert start_workflow(export, None) == submit(export, None)
    assert start_workflow(export) == submit(export)
