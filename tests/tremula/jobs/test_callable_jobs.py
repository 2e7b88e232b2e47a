"""Jobs that are methods, or that get a parameter from a decorator."""

from datetime import date
from functools import partial, wraps
from types import ModuleType
from typing import Any

import pytest

from tremula import JobContext, job, submit
from tremula.runtime.loading.declarations import marked
from tremula.runtime.loading.registry import Registry
from tremula.testing import FakeCluster
from tremula.workflows.starting import start_child

DAY = date(2027, 1, 15)
define = job("q", name="f")
define_with_db = job("q", name="f", injected=["db"])


def by_keyword(function: Any) -> Any:
    return wraps(function)(lambda *args, **kwargs: function(*args, db="db", **kwargs))


def unless_given(function: Any) -> Any:
    return wraps(function)(lambda *args, **kwargs: function(*args, **{"db": "db", **kwargs}))


def at_the_end(function: Any) -> Any:
    return wraps(function)(lambda *args: function(*args, "db"))


def after_the_job(function: Any) -> Any:
    return wraps(function)(lambda job, *args: function(job, "db", *args))


def in_front(function: Any) -> Any:
    return wraps(function)(lambda *args: function("db", *args))


def only_the_job(function: Any) -> Any:
    return wraps(function)(lambda job: function(job, "db"))


def only_keywords(function: Any) -> Any:
    return wraps(function)(lambda job, **kwargs: function(job, db="db", **kwargs))


def result_of(cluster: FakeCluster, function: Any, effect: Any) -> Any:
    Registry().add(function)  # a node accepts it too
    (handle,) = cluster.client.submit_many([effect])
    cluster.run_jobs(function)
    return handle.wait()


@pytest.mark.parametrize("is_above", [False, True])
@pytest.mark.parametrize("supply", [by_keyword, at_the_end, after_the_job, only_the_job])
def test_an_untyped_job_reads_its_payload(
    fake_cluster: FakeCluster, supply: Any, is_above: bool
) -> None:
    """Its other parameter is not an argument, whichever decorator comes first."""

    def read(job, db):
        return [job.content(), db]

    function = supply(define_with_db(read)) if is_above else define_with_db(supply(read))
    for payload in ({"to": "ann"}, 7, None):
        assert result_of(fake_cluster, function, submit("q", "f", payload)) == [payload, "db"]
        assert start_child(function, [payload], {}) == submit("q", "f", payload)


@pytest.mark.parametrize("is_above", [False, True])
def test_a_typed_job_gets_both_kinds_of_arguments(
    fake_cluster: FakeCluster, is_above: bool
) -> None:
    """The wrapper never gets a default that the submitter has not passed."""

    def optional(job: JobContext, day: date, *, db: Any = None):
        return [day.year, db]

    def last(job: JobContext, day: date, db: str):
        return [day.year, db]

    def second(job: JobContext, db, day: date):
        return [day.year, db]

    def first(db, job: JobContext, day: date):
        return [day.year, db]

    for supply, inner in (
        (by_keyword, optional),
        (unless_given, optional),
        (only_keywords, optional),
        (by_keyword, last),
        (at_the_end, last),
        (after_the_job, second),
        (by_keyword, second),
        (in_front, first),
    ):
        function = supply(define_with_db(inner)) if is_above else define_with_db(supply(inner))
        for effect in (submit(function, DAY), submit(function, day=DAY)):
            assert result_of(fake_cluster, function, effect) == [2027, "db"]


def test_optional_arguments_follow_a_supplied_one(fake_cluster: FakeCluster) -> None:
    """Their number would also fit if the decorator supplied nothing."""

    def report(job: JobContext, db, start: date, end: date | None = None):
        return repr((start, end))

    def send(job: JobContext, db: Mailer, to: str, copies: int = 1):
        return repr((to, copies))

    def twice(job: JobContext, db, cache, start: date, end: date | None = None):
        return repr((start, end))

    for inner, args, injected in (
        (report, (DAY, DAY), ["db"]),
        (send, ("ann", 2), ["db"]),
        (after_the_job(twice), (DAY, DAY), ["db", "cache"]),
    ):
        declare = job("q", name="f", injected=injected)
        for function in (declare(after_the_job(inner)), after_the_job(declare(inner))):
            assert result_of(fake_cluster, function, submit(function, *args)) == repr(args)


def test_a_missing_argument_names_injected() -> None:
    """The function's decorator may supply it."""

    def report(job: JobContext, start: date, db): ...

    with pytest.raises(TypeError, match="`injected`"):
        submit(define(by_keyword(report)), DAY)


def test_a_wrapper_that_rearranges_its_arguments_supplies_none() -> None:
    """Although its call has more of them than its signature."""

    @define
    def send(job, to): ...

    @wraps(send)
    def stripping(job, *args):
        to, *args = args
        return send(job, to.strip(), *args)

    assert start_child(stripping, ["ann"], {}) == submit("q", "f", {"to": "ann"})


def test_a_wrapper_without_keywords_gets_the_defaults_before_an_argument(
    fake_cluster: FakeCluster,
) -> None:
    """There is no other way to pass that argument."""

    def add(job: JobContext, first: int = 1, second: int = 2):
        return first + second

    function = define(wraps(add)(lambda *args: add(*args)))
    assert result_of(fake_cluster, function, submit(function, second=5)) == 6


class Mailer:
    @define
    def untyped(self, job):
        return job.content()

    @define
    def renamed(this, job):
        return job.content()

    @define
    @classmethod
    def of_class(cls, job):
        return job.content()

    @define_with_db
    @by_keyword
    def typed(self, job: JobContext, day: date, db: str):
        return day.year

    def __call__(self, job, day: date):
        return day.year


def test_methods_and_objects(fake_cluster: FakeCluster) -> None:
    """The instance is not the context."""
    mailer = Mailer()
    for function in (mailer.untyped, mailer.renamed, Mailer.of_class):
        assert result_of(fake_cluster, function, submit("q", "f", {"job": 1})) == {"job": 1}
    for function in (mailer.typed, *map(define, (mailer.__call__, partial(mailer), Mailer()))):
        assert result_of(fake_cluster, function, submit(function.using(key="k"), DAY)) == 2027
    assert submit(Mailer.typed, DAY) == submit(mailer.typed, DAY)


def test_a_bound_method_is_found_in_a_module() -> None:
    """Otherwise its jobs would wait for ever."""
    module = ModuleType("mail")
    module.send = Mailer().typed
    assert list(marked(module)) == [("send", module.send)]
