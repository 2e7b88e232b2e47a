"""Ordinary ways to define a job, and to override its options."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo

import pytest

from tremula import JobContext, Run, job, start_workflow, submit, workflow
from tremula.testing import FakeCluster

if TYPE_CHECKING:
    from collections.abc import Sequence


@pytest.mark.parametrize(
    ("defaults", "given", "expected"),
    [
        ({"delay": "1s"}, {"at": None, "debounce": None}, {"delay": "1s"}),
        ({"debounce": "1s"}, {"delay": None}, {"debounce": "1s"}),
        ({"backoff_max": "1m"}, {"backoff": None}, {"backoff_max": "1m"}),
        ({"debounce": "1s", "debounce_max": "1m"}, {"debounce": None}, {}),
        ({"debounce": "1s", "if_exists": "replace"}, {"delay": 0}, {"delay": 0}),
        ({"unique": True, "if_exists": "refuse"}, {"unique": False}, {}),
        (
            {"unique": True, "if_exists": "refuse"},
            {"unique_key": None},
            {"unique": True, "if_exists": "refuse"},
        ),
        ({"rate": "1/s", "rate_key": "k"}, {"rate": None}, {}),
        ({"concurrency_key": "k", "concurrency": 2}, {"concurrency_key": None}, {}),
        ({"concurrency_key": None, "concurrency": 2}, {}, {}),
    ],
)
def test_turning_an_option_off(defaults: Any, given: Any, expected: Any) -> None:
    """The defaults that depend on it go too, and all others stay."""
    function = job("q", name="f", **defaults)(lambda job: None)
    assert submit(function.using(**given)) == submit("q", "f", **expected)


def test_a_default_waits_for_a_later_using() -> None:
    """Only the removal of a unique key removes `if_exists`."""
    function = job("q", name="f", if_exists="replace")(lambda job: None)
    effect = submit(function.using(delay="1s").using(unique_key="k"))
    assert effect == submit("q", "f", delay="1s", unique_key="k", if_exists="replace")


class Reports:
    @job("q")
    @staticmethod
    def page(job: JobContext, size: int = None, only: Sequence[int] = ()) -> Sequence[Any]:  # noqa: RUF013
        return [size]


def test_loose_annotations(fake_cluster: FakeCluster) -> None:
    """A default of None allows None, and a missing import affects only its own parameter."""
    (handle,) = fake_cluster.client.submit_many([submit(Reports.page, None)])
    fake_cluster.run_jobs(Reports.page)
    assert handle.wait() == [None]
    with pytest.raises(TypeError, match=r'argument "only".*module level'):
        submit(Reports.page, 1, [2])


def test_the_fake_refuses_what_a_worker_refuses(fake_cluster: FakeCluster) -> None:
    """A job that is submitted by name would not show the invalid option."""
    with pytest.raises(ValueError, match="timeout"):
        fake_cluster.run_jobs(job("q", name="f", timeout=30)(lambda job: None))


@workflow("q")
async def remind(run: Run, at: datetime) -> None:
    pass


def test_using_keeps_the_type_of_a_workflows_input() -> None:
    """Without it, a time loses its zone."""
    at = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))
    assert start_workflow(remind.using(key="k"), at) == start_workflow(remind, at, key="k")


def test_a_workflow_that_is_used_like_a_job() -> None:
    """Each error says what to write instead."""
    with pytest.raises(TypeError, match="use start_workflow"):
        submit(remind, "2027-01-01")
    with pytest.raises(TypeError, match="using"):
        start_workflow(remind, "2027-01-01", queue="other")


@pytest.mark.parametrize(
    ("options", "is_valid"),
    [
        ({"rate": "bad"}, False),
        ({"if_exists": "bad"}, False),
        ({"debounce": "1s", "delay": "1s"}, False),
        ({"if_exists": "cancel", "rate_key": "k", "debounce_max": "1s"}, True),
    ],
)
def test_options_are_checked_at_the_definition(options: Any, is_valid: bool, caplog: Any) -> None:
    """A call may still add what an option requires."""
    job("q", **options)(lambda job: None)
    workflow("q", **options)(lambda run: None)
    assert caplog.text.count("has an invalid option") == (0 if is_valid else 2)
