"""The task backend's tests. Django's settings are global, so test_backend.py runs this file in a
separate process for each version of Django, with TREMULA_ENDPOINTS set."""

import asyncio
import json
import os
import subprocess
import sys
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import django
import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test import TransactionTestCase, override_settings
from django.utils import timezone

from tests.harness.cleanup import kill_at_exit
from tests.harness.servers.databases import Postgres
from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula import DefiniteError, JobFailed, outbox

PACKAGE = "django_tasks" if django.VERSION < (6,) else "django.tasks"
BACKEND = "tremula.django.backend.TremulaBackend"
backend = import_module(PACKAGE).default_task_backend
DoesNotExist = import_module(f"{PACKAGE}.exceptions").TaskResultDoesNotExist


@contextmanager
def worker(*arguments: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "django", "tremula_worker", *arguments]
    with subprocess.Popen(command, start_new_session=True, text=True, **options) as process:
        kill_at_exit(process.pid)
        try:
            yield process
        finally:
            process.terminate()


def finished(result: Any) -> Any:
    until_sync(lambda: result.refresh() or result.is_finished, lambda: repr(result))
    return result


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with Postgres() as server:
        yield server


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("worker") / "log"


@pytest.fixture(scope="module", autouse=True)
def tasks(server: Postgres, log: Path) -> Iterator[Any]:
    """The project's tasks, with a worker for the queue `default`."""
    os.environ["DATABASE_URL"] = server.create_database()
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.harness.django_project.settings"
    django.setup()
    call_command("migrate")
    backends = [f"--backend={alias}" for alias in ("default", "retrying", "limited")]
    with log.open("w") as stream, worker("default", *backends, stderr=stream):
        yield import_module("tests.harness.django_project.tasks")


def test_a_result_has_its_value_times_and_signals(tasks: Any, log: Path) -> None:
    """Django logs the worker's two signals."""
    enqueued: list[Any] = []
    signal = import_module(f"{PACKAGE}.signals").task_enqueued
    signal.connect(receiver := lambda task_result, **_: enqueued.append(task_result))
    result = tasks.echo.enqueue((1, 2**70), text="é\0")
    assert signal.disconnect(receiver)
    assert (enqueued, result.status, result.attempts) == ([result], "READY", 0)
    assert finished(result).return_value == [[[1, 2**70]], {"text": "é\0"}]
    assert result.enqueued_at is not None
    assert result.started_at == result.last_attempted_at <= result.finished_at
    assert (result.attempts, result.errors) == (1, [])
    assert tasks.echo.get_result(result.id) == result
    lines = [line for line in log.read_text().splitlines() if result.id in line]
    assert [line.split()[-1] for line in lines] == ["state=RUNNING", "state=SUCCESSFUL"]


def test_async_tasks_use_and_close_database_connections(tasks: Any) -> None:
    """They fail as sync tasks do."""
    pid = finished(asyncio.run(tasks.select_async.aenqueue("pg_backend_pid()"))).return_value
    until_sync(lambda: tasks.select.call(f"count(*) = 0 FROM pg_stat_activity WHERE pid = {pid}"))
    (error,) = finished(tasks.select_async.enqueue("1 / 0")).errors
    assert error.exception_class is django.db.DataError
    assert "in select_async" in error.traceback


@pytest.mark.parametrize(
    ("how", "kind"),
    [("raise", KeyError), ("exit", SystemExit), ("object", TypeError)],
)
def test_a_task_fails_without_a_retry(tasks: Any, how: str, kind: type) -> None:
    """So does one whose return value cannot be stored."""
    result = finished(tasks.misbehave.enqueue(how))
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert [error.exception_class for error in result.errors] == [kind]


@pytest.mark.parametrize(
    ("how", "value"),
    [("date", {"on": "2027-01-15"}), ("large", "x" * 70_000), ("huge", None)],
    ids=["date", "large", "huge"],
)
def test_a_task_returns_what_a_job_may(tasks: Any, how: str, value: object) -> None:
    """If the value is too large, the result says so."""
    result = finished(tasks.misbehave.using(backend="retrying").enqueue(how))
    assert (result.return_value, result.attempts) == (value, 1)
    assert any("not kept" in each.traceback for each in result.errors) == (value is None)


@pytest.mark.parametrize("how", ["object", "nan"])
def test_a_task_that_has_returned_is_not_retried(tasks: Any, how: str) -> None:
    """Its work is done."""
    result = finished(tasks.misbehave.using(backend="retrying").enqueue(how))
    assert (result.status, result.attempts) == ("FAILED", 1)


def test_a_task_can_ask_for_a_retry(tasks: Any, log: Path) -> None:
    """It needs no `max_attempts`, and its delay replaces the backoff."""
    task = import_module("tremula.django.options").with_options(tasks.misbehave, backoff="1h")
    assert finished(task.enqueue("retry")).attempts == 5
    assert finished(task.enqueue("raise")).attempts == 1
    assert "needs max_attempts" in log.read_text()


@pytest.mark.parametrize("how", ["raise", "return", "sql"])
def test_an_abandoned_transaction_fails_only_its_task(tasks: Any, how: str) -> None:
    """The task must not count as successful, because its changes are lost."""
    (error,) = finished(tasks.leave_transaction.enqueue(how)).errors
    assert ("KeyError" if how == "raise" else "left a transaction open") in error.traceback
    following = finished(tasks.select.enqueue("now() = statement_timestamp()"))
    assert (following.return_value, following.errors) == (True, [])


def test_connections_in_the_threads_of_asyncio_are_checked(tasks: Any) -> None:
    """A lost one costs the next task no attempt."""
    for _ in range(3):
        result = finished(tasks.select_in_thread.enqueue("pg_backend_pid()"))
        assert result.errors == []
        tasks.select.call(f"pg_terminate_backend({result.return_value}, 60000)")


def test_max_attempts_enables_retries(tasks: Any) -> None:
    """The context has the attempt's number and the earlier errors."""
    task = tasks.succeed_at.using(backend="retrying")
    result = finished(task.enqueue(3))
    assert (result.return_value, result.attempts) == ([result.id, 2], 3)
    assert result.started_at < result.last_attempted_at
    assert len(set(result.worker_ids)) == 1
    assert finished(task.enqueue(4)).errors[-1].traceback.endswith("ValueError: attempt 3\n")


@pytest.fixture
def report() -> Any:
    return import_module("tests.harness.django_project.reports").report


def test_a_task_has_job_options(report: Any) -> None:
    """A call's options are added to the decorator's, and survive `using`."""
    with_options = import_module("tremula.django.options").with_options
    task = with_options(report, tenant="acme", key="k").using(priority=9)
    first = finished(task.enqueue(1))
    assert task.enqueue(1).id == first.id != report.enqueue(2).id
    (job,) = backend.client.queue("default").list(tenant="acme", key="k", tag="report")
    assert (job["priority"], first.return_value) == (9, 1)


def test_invalid_options_are_refused_where_they_are_written(tasks: Any) -> None:
    """The first `enqueue` may come only in production."""
    options = import_module("tremula.django.options")
    with pytest.raises(ValueError, match="rate"):
        options.job_options(rate="bad")
    with pytest.raises(ValueError, match="max_attempts"):
        options.with_options(tasks.echo, max_attempts=0)


def test_a_unique_key_belongs_to_one_task(tasks: Any, report: Any) -> None:
    """Another task would get its return value."""
    with_options = import_module("tremula.django.options").with_options
    ids = {
        with_options(each, unique_key="k", unique="1h").enqueue(1).id
        for each in (report, tasks.echo)
    }
    assert len(ids) == 2


def test_only_listed_exceptions_are_retried() -> None:
    """The result counts all attempts, although the job keeps only 20 errors."""
    with_options = import_module("tremula.django.options").with_options
    download = import_module("tests.harness.django_project.reports").download
    assert finished(download.enqueue(3)).attempts == 3
    assert finished(with_options(download, max_attempts=30).enqueue(22)).attempts == 22


def test_an_expired_task_says_so(tasks: Any) -> None:
    """It has had no attempt."""
    task = import_module("tremula.django.options").with_options(tasks.only_in_b, expires="1ms")
    result = finished(task.enqueue())
    assert (result.status, result.attempts, result.started_at) == ("FAILED", 0, None)
    assert result.errors[-1].traceback.startswith("Expired")


def test_duplicates_in_the_outbox_share_a_result(tasks: Any, report: Any) -> None:
    """Each id can be read before and after its delivery."""
    with transaction.atomic():
        results = [report.enqueue(3) for _ in range(2)]
        assert [backend.get_result(each.id).status for each in results] == ["READY"] * 2
    with outbox.Relay(backend.client, os.environ["DATABASE_URL"]):
        until_sync(lambda: tasks.select.call("count(*) = 0 FROM tremula_outbox"))
    results.append(report.enqueue(3))
    assert len({finished(each).finished_at for each in results}) == 1


def test_a_timeout_stops_sync_and_async_tasks(tasks: Any, tmp_path: Path) -> None:
    """The coroutine is cancelled, and runs its `finally`."""
    for task in (tasks.hang, tasks.wait_for_removal):
        result = finished(task.using(backend="limited").enqueue(str(tmp_path / task.name)))
        assert "TimeoutError" in result.errors[0].traceback
    until_sync((tmp_path / "hang").exists)


@pytest.mark.parametrize("mode", [[], ["--threads"]])
def test_a_task_submitted_by_name_has_its_limits(
    tasks: Any, tmp_path: Path, mode: list[str]
) -> None:
    """The job's options override the task's, which override the backend's and the queue's."""
    queue, stall = "limited.a", "tests.harness.django_project.reports.stall"
    backend.client.queue(queue).define(backoff="1h")
    submit = backend.client.submit
    expected = [
        (submit(queue, tasks.hang.module_path, {"args": [str(tmp_path / "hang")]}), "1s", 1),
        (submit(queue, stall, b""), "300ms", 2),
        (submit(queue, stall, b"", timeout="400ms", max_attempts=3), "400ms", 3),
    ]
    name = "tests.harness.django_project.reports.report"
    tagged = submit(queue, name, {"args": [len(mode)]})
    with worker("a", "--backend=limited", "--task=*", f"--task={name}", *mode):
        tagged.wait(timeout="90s")
        assert tagged.info()["tags"] == ["report"]
        for job, limit, attempts in expected:
            with pytest.raises(JobFailed, match=f"no end after {limit}"):
                job.wait(timeout="90s")
            assert job.info()["attempt"] == attempts


def test_a_task_has_its_own_process_retries_and_log(log: Path) -> None:
    """It crashes, raises, and then succeeds."""
    result = finished(import_module("tests.harness.django_project.reports").survive.enqueue())
    crash, error = (each.traceback for each in result.errors)
    assert "SIGKILL" in crash
    assert error.splitlines()[1].endswith("in survive")
    info = backend.client.job("default", result.return_value).info()
    assert (info["progress"], info["log"]) == (
        90,
        "INFO tests.harness.django_project.reports: almost\n",
    )
    assert (
        f"[job {result.return_value}] tests.harness.django_project.reports: almost"
        in log.read_text()
    )


EARLY_TASKS = f"""
import tremula
from {PACKAGE} import task
started = []
tremula.on_startup(lambda: started.append(True))
@task
def has_started(): return bool(started)
"""


def test_task_modules_are_imported_at_the_start(tmp_path: Path) -> None:
    """One that fails does not stop the worker, and one that --task excludes is not imported."""
    sources = {
        "broken": "import missing",
        "broken_too": "raise SystemExit",
        "excluded": "import os; os._exit(1)",
        "early": EARLY_TASKS,
    }
    for app, source in sources.items():
        (tmp_path / app).mkdir()
        (tmp_path / app / "tasks.py").write_text(source)
    settings = (
        f"from tests.harness.django_project.settings import *\nINSTALLED_APPS += {list(sources)}"
    )
    (tmp_path / "with_apps.py").write_text(settings)
    flags = [f"--pythonpath={tmp_path}", "--settings=with_apps", "--task=bro*"]
    with worker("a", *flags, "--task=early.tasks.has_started"):
        job = backend.client.submit("a", "early.tasks.has_started")
        assert job.wait(timeout="90s")["value"]


def test_a_task_of_newer_code_waits(tasks: Any) -> None:
    """It uses no attempt, also in a worker with threads."""
    job = backend.client.submit("b", f"{tasks.__name__}.new", {"enqueued_ms": 1}, max_attempts=1)
    with worker("b", "--threads"):
        until_sync(lambda: job.info()["state"] == "scheduled")
        assert "waiting for a worker" in job.info()["log"]
        assert finished(tasks.select_async.using(queue_name="b").enqueue("1")).return_value == 1
        job.cancel()


def test_a_deferred_task_waits_and_can_be_cancelled(tasks: Any) -> None:
    """A time in the past means now."""
    day = timedelta(days=1)
    later = tasks.echo.using(run_after=timezone.now() + day, priority=7).enqueue()
    finished(tasks.echo.using(run_after=timezone.now() - day).enqueue())
    assert backend.get_result(later.id) == later
    queue = backend.client.queue("default")
    queue.cancel(queue.find(state="scheduled"))
    assert finished(later).errors[0].exception_class is JobFailed


def test_priorities_and_draining(tasks: Any, tmp_path: Path) -> None:
    """After SIGTERM, a task that ends in time completes, and others return to their queues."""
    priorities = (0, 99, -100, 100, -99, 1)
    results = {p: tasks.position.using(queue_name="a", priority=p).enqueue() for p in priorities}
    querying = tasks.select_async.using(backend="retrying", queue_name="a").enqueue("pg_sleep(600)")
    with worker("a", "b", "--backend=default", "--backend=retrying", "--grace=3s") as process:
        sleepers = "count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        until_sync(lambda: tasks.select.call(sleepers))
        order = sorted(priorities, key=lambda p: finished(results[p]).return_value)
        assert order == sorted(priorities, reverse=True)
        quick, slow = (
            tasks.wait_for_removal.using(queue_name=name).enqueue(str(tmp_path / name))
            for name in "ab"
        )
        until_sync(lambda: len([*tmp_path.iterdir()]) == 2)
        assert backend.get_result(slow.id).status == "RUNNING"
        process.terminate()
        (tmp_path / "a").unlink()
        assert process.wait(TIMEOUT_S) == 0
    assert backend.get_result(quick.id).status == "SUCCESSFUL"
    assert backend.get_result(slow.id) == slow
    assert backend.get_result(querying.id) == querying


def test_other_submitters_can_run_only_tasks(tasks: Any, tmp_path: Path) -> None:
    """A job without a payload, as from a schedule, is a call without arguments."""
    job = backend.client.submit("default", tasks.echo.module_path, b"")
    assert finished(backend.get_result(f"default:{job.id}")).return_value == [[], {}]
    for name in ("os.mkdir", f"{tasks.__name__}.undecorated", "django.__main__.x"):
        payload = {"args": [str(tmp_path / "created")]}
        with pytest.raises(JobFailed, match="is not a task"):
            backend.client.submit("default", name, payload, max_attempts=1).wait(timeout="90s")
    assert [*tmp_path.iterdir()] == []


def test_a_task_runs_only_from_its_declared_queue(tasks: Any) -> None:
    """Django's `using` overrides the declaration, but another submitter cannot imitate it."""
    result = tasks.only_in_b.using(queue_name="default").enqueue({10: 0.1, 9: "é"})
    assert finished(result).status == "SUCCESSFUL"
    (job_id,) = backend.client.queue("default").find(unique_key=result.id.partition(":")[2])
    signed = json.loads(backend.client.job("default", job_id).info()["payload"])
    for payload in (None, {"enqueued_ms": 1}, {**signed, "args": []}):
        job = backend.client.submit("default", tasks.only_in_b.module_path, payload)
        with pytest.raises(JobFailed, match="declared for the queue b"):
            job.wait(timeout="90s")


def test_an_override_from_before_the_upgrade_needs_no_signature(tasks: Any) -> None:
    """Calls that were stored before the migration have no signature."""
    queue = backend.client.queue("default")
    queue.pause()
    job = backend.client.submit("default", tasks.only_in_b.module_path, {"enqueued_ms": 1})
    call_command("migrate", "tremula", "0001")
    call_command("migrate")
    queue.resume()
    job.wait(timeout="90s")


ENQUEUE_IN_SHARED_QUEUES = """
import django, sys, tremula.client.client
sys.modules["tremula.client.client"].VERSION = "data"  # a node refuses a client that says 0.4
django.setup()
from tests.harness.django_project.tasks import echo
assert not hasattr(echo.get_backend(), "job_queue")
for alias, queue in ("gpu", "default"), ("gpu", "a"), ("prefixed", "a"):
    print(echo.using(backend=alias, queue_name=queue).enqueue().id)
"""


def test_backends_and_prefixes_have_their_own_queues(tasks: Any) -> None:
    """The tasks that are already stored follow, also from a queue without a worker."""
    release = {**os.environ, "PYTHONPATH": f"{os.environ['RELEASE_0_4']}:{Path.cwd()}"}
    command = [sys.executable, "-P", "-c", ENQUEUE_IN_SHARED_QUEUES]
    stored = subprocess.check_output(command, env=release, text=True).split()
    waiting = [
        tasks.echo.using(backend="gpu").enqueue(),
        tasks.echo.using(backend="prefixed").enqueue(),
        *map(backend.get_result, stored),
    ]
    foreign = tasks.echo.using(queue_name="a").enqueue()
    until_sync(lambda: len(backend.client.queue("gpu.default").find()) == 2)
    assert len(backend.client.queue("shop.default").find()) == 1
    assert [backend.get_result(each.id).status for each in waiting] == ["READY"] * 5
    flags = ["--backend=gpu", "--backend=prefixed", "--adopt-unprefixed", "--task=*.echo"]
    with worker("default", "a", *flags) as process:
        for result in waiting:
            assert finished(result).worker_ids[0].endswith(f"-{process.pid}")
        unlisted = backend.client.submit("gpu.a", tasks.position.module_path, max_attempts=1)
        with pytest.raises(JobFailed, match="--task"):
            unlisted.wait(timeout="90s")
    assert backend.get_result(foreign.id).status == "READY"


def test_the_result_of_a_removed_task_is_readable(tasks: Any, monkeypatch: Any) -> None:
    """Its task keeps the path."""
    before = finished(tasks.echo.enqueue(1))
    monkeypatch.delattr(tasks, "echo")
    after = backend.get_result(before.id)
    assert (after.return_value, after.task.module_path) == ([[1], {}], before.task.module_path)


def test_a_transaction_test_case_leaves_no_rows(tasks: Any, capsys: Any) -> None:
    """The models need no migration, and add nothing to a dump."""

    class Case(TransactionTestCase):
        def test(self) -> None:
            with transaction.atomic():
                tasks.echo.enqueue()
                outbox.inbox.record(connection, "event")
            call_command("dumpdata", "--all")

    assert unittest.TestSuite([Case("test")]).run(unittest.TestResult()).wasSuccessful()
    assert capsys.readouterr().out.strip() == "[]"
    for table in ("tremula_outbox", "tremula_inbox"):
        assert tasks.select.call(f"count(*) FROM {table}") == 0
    call_command("makemigrations", "--check")


def test_unknown_ids_have_no_result(tasks: Any) -> None:
    """An enqueued task cannot be found by guessing its job's id."""
    key = tasks.echo.enqueue().id.partition(":")[2]
    (job_id,) = backend.client.queue("default").find(unique_key=key)
    for wrong in ("", None, "default:0", f"x:{key}", "\0:1", "a:" + "9" * 19, f"default:{job_id}"):
        with pytest.raises(DoesNotExist):
            backend.get_result(wrong)


def test_bad_arguments_are_refused(tasks: Any) -> None:
    """The transaction stays usable."""
    for argument, kind in ((object(), TypeError), ("x" * 2**21, DefiniteError)):
        with pytest.raises(kind):
            tasks.echo.enqueue(argument)
        with transaction.atomic():
            with pytest.raises(kind):
                tasks.echo.enqueue(argument)
            assert tasks.select.call("count(*) FROM tremula_outbox") == 0


def test_a_transaction_enqueues_through_the_outbox(tasks: Any) -> None:
    """A result can be read before the relay has run. A refused row is a failed task."""
    with transaction.atomic():
        kept = tasks.echo.using(priority=-50).enqueue(1)
        refused = tasks.echo.using(run_after=timezone.now() + timedelta(days=9_999)).enqueue()
        with transaction.atomic():
            undone = tasks.echo.enqueue(2)
            transaction.set_rollback(True)
    assert backend.get_result(kept.id) == kept
    call_command("tremula_relay", "--once")
    assert finished(kept).return_value == [[1], {}]
    assert "at_ms" in finished(refused).errors[0].traceback
    with pytest.raises(DoesNotExist):
        undone.refresh()


def test_no_task_outlives_a_rollback(tasks: Any) -> None:
    """The transaction may be in another database, or have no `atomic` block."""
    with transaction.atomic(using="other"):
        with pytest.raises(outbox.OutboxError, match="on_commit"):
            tasks.echo.enqueue()
        with pytest.raises(outbox.OutboxError, match="'other'"):
            outbox.publish(connection, "a", 1)
    transaction.set_autocommit(False)
    undone = tasks.echo.enqueue()
    transaction.rollback()
    transaction.set_autocommit(True)
    with pytest.raises(DoesNotExist):
        undone.refresh()


def test_the_relay_assumes_the_role_at_another_url(monkeypatch: Any) -> None:
    """The user that logs in has no privileges."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE ROLE visitor LOGIN NOINHERIT IN ROLE postgres")
    url = os.environ["DATABASE_URL"].replace("postgres@", "visitor@")
    with pytest.raises(CommandError, match="permission denied"):
        call_command("tremula_relay", "--once", "--database-url", url)
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "assume_role", "postgres")
    call_command("tremula_relay", "--once", "--database-url", url)
    call_command("tremula_relay", "--adopt=new")


def test_missing_tables_are_explained(tasks: Any) -> None:
    """The migration can be reversed and repeated."""
    call_command("migrate", "tremula", "zero")
    with pytest.raises(Exception, match="migrate"), transaction.atomic():
        tasks.echo.enqueue()
    with pytest.raises(CommandError, match="migrate"):
        call_command("tremula_relay", "--once")
    with override_settings(MIGRATION_MODULES={"tremula": None}):
        call_command("migrate", "--run-syncdb")
    call_command("tremula_relay", "--once")
    call_command("migrate")


def test_tasks_survive_a_restart_of_postgres(tasks: Any, server: Postgres) -> None:
    """A stale connection costs no attempt, and a task that meets the outage is retried."""
    pids = {finished(tasks.select.enqueue("pg_backend_pid()")).return_value for _ in range(2)}
    assert len(pids) == 1
    connection.close()
    server.stop()
    server.start()
    assert finished(tasks.select.enqueue("1")).errors == []
    server.stop()
    result = tasks.select.enqueue("2")
    until_sync(lambda: result.refresh() or result.errors)
    server.start()
    assert finished(result).return_value == 2


def test_a_forked_child_enqueues(tasks: Any) -> None:
    """Its parent has used the client before, as with `gunicorn --preload`."""
    before = tasks.echo.enqueue()
    if (child := os.fork()) == 0:
        try:
            os._exit(finished(tasks.select.enqueue("42")).return_value)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 42
    assert finished(before).status == "SUCCESSFUL"


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"OPTIONS": {"ENDPOINT": "a:1"}}, "there is no option 'ENDPOINT'"),
        ({"OPTIONS": {"ENDPOINTS": "a:b"}}, "the port must be"),
        ({"OPTIONS": {"OUTBOX": True}}, "an alias in DATABASES"),
        ({"OPTIONS": {"TIMEOUT": "soon"}}, "soon"),
        ({"OPTIONS": {"TLS": True}}, "client_context"),
        ({"OPTIONS": {"QUEUE_PREFIX": "a b"}}, "QUEUE_PREFIX"),
        ({"OPTIONS": {"OUTBOX": "other"}}, "IMMEDIATE"),
        ({"QUEUES": ["a b"]}, "no spaces"),
    ],
)
def test_system_checks_find_bad_settings(given: dict[str, Any], message: str) -> None:
    """`manage.py check` reports them."""
    changed = override_settings(TASKS={"default": {"BACKEND": BACKEND, **given}})
    with changed, pytest.raises(CommandError, match=message):
        call_command("check", "--fail-level=WARNING")


@pytest.mark.parametrize(
    ("argument", "message"),
    [("c", "QUEUES"), ("--backend=x", "TASKS"), ("--concurrency=0", "from 1"), ("--grace=x", "x")],
)
def test_the_worker_refuses_bad_arguments(argument: str, message: str) -> None:
    """Django prints a CommandError without a traceback."""
    with pytest.raises(CommandError, match=message):
        call_command("tremula_worker", argument)


def test_narrow_grants_suffice_and_missing_ones_are_named(tasks: Any) -> None:
    """This test is last, because the first token locks out the other clients."""

    def using(token: str) -> Any:
        options = {"BACKEND": BACKEND, "OPTIONS": {"TOKEN": token}}
        return override_settings(TASKS={"default": options})

    with using(backend.client.tokens.create("admin", ["admin"])["token"]):
        web = backend.client.tokens.create("web", ["jobs.submit:default", "jobs.read:default"])
        work = backend.client.tokens.create("work", ["jobs.work:default"])
    with using(web["token"]), worker("default", env={**os.environ, "TREMULA_TOKEN": work["token"]}):
        assert finished(tasks.echo.enqueue()).status == "SUCCESSFUL"
        with pytest.raises(DoesNotExist):
            backend.get_result("other:1")
        with pytest.raises(CommandError, match=r"jobs\.work:default"):
            call_command("tremula_worker")
