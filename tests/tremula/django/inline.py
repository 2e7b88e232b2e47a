"""The parts of the backend that need no worker. test_inline.py runs them in their own process."""

import socket
from dataclasses import make_dataclass
from importlib import import_module
from types import SimpleNamespace

import django
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.checks import run_checks
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, override_settings

from tremula import HazardError, LimitExceeded, Rejected, Retry, Schedule, Snooze, UniqueViolation
from tremula.testing import FakeCluster, LocalCluster

EAGER = "tremula.django.eager.EagerBackend"
REAL = "tremula.django.backend.TremulaBackend"
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TIME_ZONE="Europe/Riga",
    TASKS={
        "default": {"BACKEND": EAGER},
        "raising": {"BACKEND": EAGER, "OPTIONS": {"EAGER_PROPAGATES": True}},
        "outbox": {"BACKEND": EAGER, "OPTIONS": {"OUTBOX": "default"}},
        "real": {"BACKEND": REAL, "OPTIONS": {"ON_COMMIT": "default"}},
    },
)
django.setup()
task = import_module("tremula.django.framework").base.task
options = import_module("tremula.django.options")


@task
def echo(value):
    return value


@options.job_options(retry_on=[OSError], max_attempts=3, backoff="1h")
@task(takes_context=True)
def flaky(context, failures, error="OSError"):
    context.job.progress(50)
    if context.attempt <= failures:
        raise {"OSError": OSError(), "Retry": Retry("1h"), "Snooze": Snooze("1h")}[error]
    return echo.enqueue(context.attempt).return_value


@options.job_options(retry_on=[Exception])
@task(takes_context=True)
def calls_without_a_key(context):
    context.job.client.call("charge")


@task
async def is_in_transaction():
    return await sync_to_async(lambda: connection.in_atomic_block)()


@task
def poll():
    return options.with_options(poll, delay="1m").enqueue().status


@options.job_options(schedule=Schedule("@daily", args=[7]))
@task(backend="real")
def nightly(days):
    return days


pages = []


@task
def page(number, copies=1):
    pages.append(number)
    for _ in range(copies if number else 0):
        page.enqueue(number - 1, copies)


@task
def insert_and_fail(value):
    with transaction.atomic(savepoint=False):  # as in `Model.save`
        connection.cursor().execute("INSERT INTO numbers VALUES(%s)", [value])
    raise KeyError(value)


@options.job_options(schedule="61 * * * *")
@task
def mistyped():
    pass


@task(takes_context=True, backend="raising")
def visit(context, key):
    context.job.client.put(f"{key}/seen", "yes")
    visits = 1 + (context.job.store.get(key, int) or 0)
    context.job.store.put(key, visits)
    return visits


@task(takes_context=True, backend="raising")
async def read_visits(context, key):
    await context.job.client.publish("read", key)
    return await context.job.store.range(prefix=key)


Account = make_dataclass("Account", [("balance", int)])


@task(takes_context=True, backend="raising")
def deposit(context):
    store = context.job.store
    store.get("account", Account)
    is_settled = context.job.client.increment("runs") > 2
    store.put("account", Account(1), keep_unknown=is_settled or None)
    return context.attempt


def test_a_postponed_task_has_not_failed(fake_cluster):
    """It runs again without using an attempt."""
    fake_cluster.client.put("account", {"balance": 0, "is_frozen": True})
    assert deposit.enqueue().return_value == 1
    assert fake_cluster.client.get("runs", int) == 3


def test_eager_tasks_reach_no_cluster(monkeypatch):
    """Their client and their store share keys in memory."""
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("it connects"))
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: pytest.fail("it connects"))
    assert [visit.enqueue("a").return_value for _ in range(2)] == [1, 2]
    assert read_visits.enqueue("a").return_value == {"a": 2, "a/seen": "yes"}
    client = visit.get_backend().client
    assert client.get("a", int) == 2
    with pytest.raises(Rejected, match="not_supported"):
        client.lock("a").acquire()


def test_eager_tasks_use_an_open_fake_cluster(fake_cluster):
    """So each test has its own keys."""
    fake_cluster.client.put("a", 10)
    visit.enqueue("a")
    assert read_visits.enqueue("a").return_value == {"a": 11, "a/seen": "yes"}
    assert len(fake_cluster.events("read")) == 1


@task(takes_context=True, backend="raising")
def double_after_a_conflict(context, key):
    value = context.job.store.get(key, int)
    context.job.client.put(key, 50)
    context.job.store.put(key, 2 * value)


def test_eager_tasks_use_an_open_local_cluster():
    """Their store is a transaction there. Afterwards they use memory again."""
    with LocalCluster() as cluster:
        cluster.client.put("local", 10)
        assert visit.enqueue("local").return_value == 11
        assert read_visits.enqueue("local").return_value == {"local": 11, "local/seen": "yes"}
        double_after_a_conflict.enqueue("local")
        assert cluster.client.get("local", int) == 100
        assert echo.enqueue(1).return_value == 1
    assert visit.enqueue("local").return_value == 1


@pytest.mark.parametrize("backend", ["default", "real"])
def test_an_oversized_task_raises_before_the_commit(fake_cluster, backend):
    """The next task is still enqueued."""
    with transaction.atomic():
        with pytest.raises(LimitExceeded):
            options.enqueue_on_commit(echo.using(backend=backend), "x" * 2**20)
        options.enqueue_on_commit(nightly, 1)
    assert len(fake_cluster.jobs()) == 1


def test_eager_chains():
    """They do not fill the stack, and an endless one raises even without EAGER_PROPAGATES."""
    assert page.enqueue(150).status == "SUCCESSFUL"
    assert pages == list(range(150, -1, -1))
    with pytest.raises(RuntimeError, match="in a row"):
        page.enqueue(-1, copies=2)


def test_the_check_of_tasks(tmp_path, monkeypatch):
    """It reports a module that fails on import, and an invalid schedule."""
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken/tasks.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    with override_settings(INSTALLED_APPS=["tremula.django", "broken"]):
        found = run_checks(tags=["tremula"], include_deployment_checks=True)
        assert run_checks(tags=["tremula"]) == []
    assert [each.id for each in found] == ["tremula.W003", "tremula.E002"]


def test_eager_tasks_have_their_options():
    """Retries follow at once, and only the last failure propagates."""
    assert flaky.enqueue(2).return_value == flaky.enqueue(2, "Retry").return_value == 3
    failed = flaky.get_result(flaky.enqueue(3).id)
    assert (failed.status, failed.attempts) == ("FAILED", 3)
    assert flaky.enqueue(1, "unlisted").errors[-1].exception_class is KeyError
    assert flaky.using(backend="raising").enqueue(2).return_value == 3
    with pytest.raises(KeyError):
        flaky.using(backend="raising").enqueue(1, "unlisted")


def test_a_refused_task_is_not_retried():
    """Its error keeps the class."""
    failed = calls_without_a_key.get_result(calls_without_a_key.enqueue().id)
    assert (failed.attempts, failed.errors[-1].exception_class) == (1, HazardError)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("tremula.handlers.exceptions.Retry", Retry),
        ("tremula.client.indexes.UniqueViolation", UniqueViolation),
        ("tremula.client.api.records.indexes.UniqueViolation", UniqueViolation),
    ],
)
def test_a_stored_error_finds_its_class_after_a_move(path, expected):
    """The modules that these errors name are gone."""
    result = SimpleNamespace(errors=[])
    import_module("tremula.django.results").add_error(result, f"{path}: no\nWorker: w\nlines")
    assert result.errors[0].exception_class is expected


def test_eager_time_is_skipped():
    """That must not make a loop endless."""
    unique = options.with_options(echo, unique="1h", delay="1h")
    assert unique.enqueue(1).id != unique.enqueue(1).id
    assert unique.enqueue((1,)).return_value == [1]
    assert poll.enqueue().return_value == "FAILED"
    with pytest.raises(RuntimeError, match="has not ended"):
        flaky.enqueue(1, "Snooze")


class TestInATestCase(TestCase):
    def test_a_failed_query_spares_its_transaction(self):
        """Another failure keeps the task's writes, as in a worker."""
        connection.cursor().execute("CREATE TABLE numbers(value UNIQUE)")
        assert insert_and_fail.enqueue(1).errors[0].exception_class is KeyError
        assert insert_and_fail.enqueue(1).errors[0].exception_class is IntegrityError
        assert connection.cursor().execute("SELECT * FROM numbers").fetchall() == [(1,)]

    def test_on_commit_does_not_wait_for_it(self):
        """It never commits."""
        with FakeCluster() as cluster:
            nightly.enqueue(1)
            assert len(cluster.run_jobs(nightly)) == 1

    def test_tasks_share_its_transaction(self):
        """They wait only for a transaction of the application."""
        assert is_in_transaction.using(backend="outbox").enqueue().return_value
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            result = echo.using(backend="outbox").enqueue(1)
            assert result.status == "READY"
        assert result.return_value == 1


def test_tasks_follow_the_commit(fake_cluster):
    """A savepoint's rollback drops them, and their arguments are copied at the call."""
    value = [1]
    with transaction.atomic():
        result = options.with_options(nightly, unique=True).enqueue(value)
        options.enqueue_on_commit(nightly, value)
        value.append(2)
        with transaction.atomic():
            nightly.enqueue(0)
            transaction.set_rollback(True)
        assert fake_cluster.jobs() == []
    assert [job.content()["args"] for job in fake_cluster.run_jobs(nightly)] == [[[1]], [[1]]]
    assert nightly.get_result(result.id).return_value == [1]


def test_a_periodic_task(fake_cluster):
    """It has the project's zone, and is scheduled only in its own queue."""
    policy = import_module("tremula.django.definitions").task_policy
    assert "Europe/Riga" in policy(nightly, nightly.get_backend(), "default").schedules
    assert policy(nightly, nightly.get_backend(), "other").schedules == "[]"
    (job,) = fake_cluster.fire_schedules(nightly)
    fake_cluster.run_jobs(nightly)
    assert nightly.get_result(f"default:{job.id}").return_value == 7
    with pytest.raises(ValueError, match="value"):
        options.job_options(schedule="1h")(echo)


@pytest.mark.parametrize("tags", [str, lambda tag: [tag], lambda tag: iter([tag])])
def test_a_deferred_unique_task_keeps_its_tag(fake_cluster, tags):
    """The backend adds a tag of its own, by which the result finds its job."""
    with transaction.atomic():
        options.with_options(nightly, unique=True, tags=tags("billing")).enqueue(1)
    (job,) = fake_cluster.jobs()
    own, _added = job.options["tags"]
    assert own == "billing"
