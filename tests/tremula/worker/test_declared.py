"""Declarations decide how code runs, on a node and in a worker."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from pathlib import Path

import pytest

from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import HOOKS_READY, WorkerProcess
from tremula import Client, JobContext, job
from tremula.jobs.definition import definition_of
from tremula.testing import LocalCluster

LONG = f"{TIMEOUT_S:.0f}s"
HEADER = """
import asyncio, atexit, functools, multiprocessing, os, subprocess, sys, time
from pathlib import Path
from tremula import JobContext, hook, job, on_startup, put, workflow
HERE = Path(__file__).parent
def with_db(function):
    @functools.wraps(function)
    def call(job, *args, **kwargs):
        return function(job, "db", *args, **kwargs)
    return call
"""
TEMPTING = """
CACHE = {}
IMPORTER = os.getpid()
OUTPUT = open(HERE / "output", "a")
atexit.register(lambda: None)
def fall_back():
    asyncio.run(asyncio.sleep(0))
@hook("asked")
def on_asked(context):
    CACHE["hook"] = 1
    return put("hooks", str(os.getpid()))
@hook("unused", loop="trio")
async def on_trio(context): ...
@job("q", injected=["db"])
@with_db
def alone(job: JobContext, db, number: int):
    OUTPUT.write("line")
    return [db, number, len(CACHE), IMPORTER == os.getpid()]
@job("q")
async def on_loop(job):
    await asyncio.sleep(0) if asyncio.current_task() else fall_back()
    return len(CACHE)
@job("q", isolation="shared")
def meet(job):
    CACHE[job.id] = 1
    while len(CACHE) < 2:
        time.sleep(0.01)
    return os.getpid()
@workflow("q", injected=["db"])
@with_db
def flow(run, db, number: int):
    return [db, number]
"""
PATIENT_WORKER = f"""
from tremula.worker import __main__, supervisor
supervisor.SLOW_LOAD_S = {TIMEOUT_S}  # or a busy machine would cause a warning
__main__.main()
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


@contextmanager
def on_node(folder: Path, source: str, config: str = "") -> Iterator[LocalCluster]:
    (folder / "app.py").write_text(HEADER + source)
    with LocalCluster(hooks=["app"], config=config) as cluster:
        yield cluster


def in_worker(endpoint: str, folder: Path, source: str, **variables: str) -> WorkerProcess:
    (folder / "app.py").write_text(HEADER + source)
    arguments = ("-P", "-c", PATIENT_WORKER, "app", "--concurrency=2")
    return WorkerProcess(endpoint, folder, *arguments, PYTHONPATH=str(folder), **variables)


def results(client: Client, name: str, payload: object = None, count: int = 1) -> list:
    submitted = [client.submit("q", name, payload) for _ in range(count)]
    return [each.wait(timeout=LONG) for each in submitted]


def check_tempting(client: Client, *, preloads: bool) -> None:
    client.publish("asked", b"")
    until_sync(lambda: client.get("hooks"))
    assert results(client, "alone", {"number": 7}) == [["db", 7, 0, not preloads]]
    assert len(set(results(client, "meet", count=2))) == 1
    assert results(client, "on_loop", count=4) == [0] * 4
    assert results(client, "flow", 7) == [["db", 7]]
    shown = client.hooks.info("on_trio")
    assert (shown["loop"], shown["loop_reason"]) == ("trio", "declared by the function")


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("preload", ["", "preload = true"])
def test_a_node_follows_only_declarations(folder: Path, preload: str) -> None:
    """Neither shared globals nor a call of `asyncio.run` change where a function runs."""
    with on_node(folder, TEMPTING, preload) as cluster:
        check_tempting(cluster.client, preloads=bool(preload))
        assert cluster.client.hooks.info("alone")["process"] == "a process of its own"
        assert "declare how" not in cluster.log()
    assert (folder / "output").read_text() == "line"


@pytest.mark.slow
@pytest.mark.costly
def test_a_worker_follows_only_declarations(folder: Path, address: str, client: Client) -> None:
    """It also says how each function runs."""
    with in_worker(address, folder, TEMPTING) as worker:
        worker.wait_for(HOOKS_READY)
        check_tempting(client, preloads=False)
        assert worker.stop() == 0
    assert "on_loop: runs in a process for async jobs (the default), on asyncio" in worker.log
    assert "WARNING" not in worker.log
    assert (folder / "output").read_text() == "line"


@pytest.mark.slow
def test_the_hooks_of_a_worker_shut_down_last(folder: Path, address: str, client: Client) -> None:
    """The slower process of the jobs would overwrite their count."""
    source = """
from tremula import on_shutdown
seen = []
@hook("counted")
def count(context): seen.append(1)
@job("q")
def idle(job): ...
@on_shutdown
def save():
    time.sleep(0 if seen else 0.3)  # sleep: a slow callback
    (HERE / "count").write_text(str(len(seen)))
"""
    with in_worker(address, folder, source) as worker:
        worker.wait_for(HOOKS_READY)
        client.wait_handled("count", client.publish("counted", b""), timeout=LONG)
        assert worker.stop() == 0
    assert (folder / "count").read_text() == "1"


@pytest.mark.slow
@pytest.mark.costly
def test_only_a_job_without_isolation_shares_globals_with_hooks(folder: Path) -> None:
    """That includes the state inside a library's objects."""
    source = """
CACHE = {}
price = functools.cache(time.monotonic_ns)
@hook("changed")
def clear(context):
    price.cache_clear()
    CACHE["hook"] = 1
    return put("cleared", "")
@job("q", isolation="none")
def quote(job): return price()
@job("q", isolation="process")
def apart(job): return len(CACHE)
"""
    with on_node(folder, source) as cluster:
        client = cluster.client
        old = results(client, "quote")
        client.publish("changed", b"")
        until_sync(lambda: client.get("cleared"))
        assert results(client, "quote") > old
        assert results(client, "apart") == [0]
        assert "declare how" not in cluster.log()


@pytest.mark.slow
@pytest.mark.costly
def test_isolated_jobs_wait_for_a_process(folder: Path) -> None:
    """They do not share the only one."""
    source = """
import threading
@job("q", concurrency=4, isolation="process")
def alone(job):
    time.sleep(0.1)
    return [os.getpid(), threading.current_thread() is threading.main_thread()]
"""
    with on_node(folder, source, "[limits.hooks]\njob_processes_max = 2") as cluster:
        found = results(cluster.client, "alone", count=4)
    assert found == [[found[0][0], True]] * 4


@pytest.mark.slow
@pytest.mark.costly
def test_functions_wait_for_a_failed_start_up(folder: Path) -> None:
    """They use no attempt meanwhile, and have a problem until it succeeds."""
    source = """
@on_startup
def connect(): (HERE / "database").stat()
@hook("unused")
def first(context): ...
@job("q", max_attempts=1)
def second(job): return job.attempt
"""
    (folder / "database").touch()
    config = "[limits.hooks]\nhost_restart_max = '200ms'"
    with on_node(folder, source, config) as cluster:
        hooks = cluster.client.hooks
        (folder / "database").unlink()
        submitted = cluster.client.submit("q", "second")
        problem = until_sync(lambda: hooks.info("second")["problem"])
        assert "@on_startup app:connect" in problem
        assert "FileNotFoundError" not in problem
        assert hooks.info("first")["problem"] is None
        (folder / "database").touch()
        assert submitted.wait(timeout=LONG) == 1
        until_sync(lambda: hooks.info("second")["problem"] is None)


@pytest.mark.slow
@pytest.mark.costly
def test_the_subprocesses_of_a_hook(folder: Path) -> None:
    """They get the cause only through `subprocess_env`."""
    source = """
@hook("asked")
def run(context):
    os.putenv("FROM_C", "kept")
    show = functools.partial(subprocess.check_output, "env", text=True)
    with multiprocessing.get_context("fork").Pool(1) as pool:
        statuses = pool.map(os.system, ["true"])
    causes = ["TREMULA_HOOK_CAUSE" in show(env=env) for env in (None, context.subprocess_env())]
    return put("seen", [statuses, "FROM_C=kept" in show(), *causes])
"""
    with on_node(folder, source) as cluster:
        cluster.client.publish("asked", b"")
        seen = until_sync(lambda: cluster.client.get("seen"))
    assert json.loads(seen.value) == [[0], True, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"TREMULA_RUNTIME": "guessed"}, 'TREMULA_RUNTIME: expected "declared"'),
        ({"TREMULA_ISOLATION": "none"}, "only nodes run jobs in the process of their hooks"),
    ],
)
def test_a_worker_refuses_what_it_cannot_honour(
    folder: Path, address: str, variables: dict[str, str], message: str
) -> None:
    """It exits with the reason."""
    with in_worker(address, folder, TEMPTING, **variables) as worker:
        assert worker.process.wait(TIMEOUT_S) == 1
    assert message in worker.log
    assert "Traceback" not in worker.log


def in_front(job, db, first: int, second: int = 2):
    return db, first, second


def at_end(job, first: int, db):
    return db, first, 2


def before_context(db, job, first: int, second: int = 2):
    return db, first, second


@pytest.mark.parametrize("is_above", [False, True])
@pytest.mark.parametrize(
    ("function", "wrap"),
    [
        (in_front, lambda f: lambda job, *args, **kwargs: f(job, "db", *args, **kwargs)),
        (in_front, lambda f: lambda job, *args: f(job, "db", *args)),
        (in_front, lambda f: lambda *args, **kwargs: f(*args, db="db", **kwargs)),
        (in_front, lambda f: lambda job, first, second=2: f(job, "db", first, second)),
        (at_end, lambda f: lambda job, *args: f(job, *args, "db")),
        (before_context, lambda f: lambda *args, **kwargs: f("db", *args, **kwargs)),
    ],
    ids=["in front", "without keywords", "by keyword", "explicit", "at the end", "first"],
)
def test_injected_parameters_are_left_to_their_decorator(function, wrap, is_above: bool) -> None:
    """It does not matter how the decorator passes them, or whether it is above `@job`."""
    define = job("q", injected=["db"])
    if is_above:
        decorated = wraps(define(function))(wrap(function))
    else:
        decorated = define(wraps(function)(wrap(function)))
    arguments = definition_of(decorated).arguments
    assert arguments.encode([1], {}) == {"first": 1}
    call = arguments.decode({"first": 1})
    assert decorated(None, *call.args, **call.kwargs) == ("db", 1, 2)
    with pytest.raises(LookupError, match='no parameter "db"'):
        arguments.decode({"first": 1, "db": "another"})


@pytest.mark.parametrize("injected", ["db", ["database"]])
def test_injected_must_list_parameters(injected: object) -> None:
    """A misspelled name would let submitters fill the parameter."""

    def send(job: JobContext, db: object) -> None: ...

    with pytest.raises(TypeError, match="injected: "):
        job("q", injected=injected)(send)
