"""The supervised worker survives its jobs, and leaves nothing behind."""

import fcntl
import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.harness.cli_node import running_node
from tests.harness.growing_files import complete_lines
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers
from tests.harness.programs import harmful_jobs
from tests.harness.programs.harmful_jobs import act, act_async
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, ClientOptions, JobFailed, open_client
from tremula.runtime.processes.process_tree import read_strings, send_signal
from tremula.runtime.processes.resources import core_count

pytestmark = pytest.mark.slow
LONG = "90s"
Start = Callable[..., WorkerProcess]


@pytest.fixture
def start(address: str, client: Client, tmp_path: Path) -> Iterator[Start]:
    """Start workers, on an empty queue."""
    client.queue("harm").define(max_attempts=1)
    with ExitStack() as workers:

        def start(*flags: str, module: str = harmful_jobs.__name__) -> WorkerProcess:
            command = [*SUPERVISED, module, "--grace=100ms", "--concurrency=2", *flags]
            worker = workers.enter_context(WorkerProcess(address, tmp_path, *command))
            workers.callback(lambda: print(worker.log[-5_000:]))
            return worker

        yield start
    client.queue("harm").remove()


def begun(folder: Path, *handles: Any) -> None:
    record = folder / "begun"
    ids = {str(each.id) for each in handles}
    until_sync(lambda: record.exists() and ids <= set(record.read_text().split()))


def fails(handle: Any, text: str) -> None:
    with pytest.raises(JobFailed, match=text):
        handle.wait(timeout=LONG)


def test_a_timeout_ends_a_job_and_its_descendants(start: Start, client: Client) -> None:
    """The next job with its key finds the lock free."""
    start("--concurrency=4")
    cases = [(each, how) for each in (act, act_async) for how in ("hang", "spin", "fork")]
    pairs = [
        (
            client.submit(function.using(key=f"k{n}", timeout="300ms"), how),
            client.submit(act.using(key=f"k{n}")),
        )
        for n, (function, how) in enumerate([*cases, (act_async, "thread"), (act_async, "task")])
    ]
    for harmful, following in pairs:
        fails(harmful, "no end after 300ms")
        following.wait(timeout=LONG)


def test_a_stopped_job_can_run_a_command(start: Start, client: Client, tmp_path: Path) -> None:
    """Only the descendants from before the interruption get SIGTERM."""
    start("--grace=1h")
    while not (tmp_path / "entered").exists():
        fails(client.submit(act.using(timeout="300ms"), "cleanup"), "no end after")
    assert (tmp_path / "cleaned").exists()


INSTALLED = """
import asyncio, logging.handlers, threading
from tremula import job
logging.root.addHandler(logging.handlers.MemoryHandler(999, target=logging.FileHandler("records")))
@job("harm", loop="asyncio", timeout="300ms")
async def leave(job):
    threading.Thread(target=lambda: threading.Event().wait(), name="left").start()
    await asyncio.Event().wait()
@job("harm")
def threads(job):
    logging.info("buffered")
    return [each.name for each in threading.enumerate()]
"""


def test_an_installed_application(start: Start, client: Client, tmp_path: Path) -> None:
    """A timeout ends its threads too, and its log handlers are flushed at the exit."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/app.py").write_text(INSTALLED)
    worker = start(module="site-packages/app.py")
    fails(client.submit("harm", "leave"), "no end after")
    assert "left" not in client.submit("harm", "threads").wait(timeout=LONG)
    assert worker.stop() == 0
    assert "buffered" in (tmp_path / "records").read_text()


def test_a_cancellation_ends_a_job(start: Start, client: Client, tmp_path: Path) -> None:
    """A job may notice it, and the caller's grace period overrides a longer one of the worker."""
    start("--grace=1h")
    client.queue("harm").define(lease="1h")
    for how, grace in (("wait", "1h"), ("spin", "1s"), ("fork", "0s")):
        harmful = client.submit(act.using(key="k"), how)
        following = client.submit(act.using(key="k"))
        begun(tmp_path, harmful)
        harmful.cancel(grace)
        following.wait(timeout=LONG)


def test_a_crash_fails_only_its_job(start: Start, client: Client, tmp_path: Path) -> None:
    """Async neighbours in the same process run again, without using their only attempt."""
    worker = start("--concurrency=1000", "--kill-memory=200MiB")
    waiting = [client.submit(act, "wait")]
    for how, reason in (("segfault", "SIGSEGV"), ("killed", "SIGKILL"), ("swell", "kill-memory")):
        fails(client.submit(act, how), reason)
    waiting += [client.submit(act_async, "wait") for _ in range(core_count() + 1)]
    begun(tmp_path, *waiting)
    crashing = client.submit(act_async, "segfault")
    fails(crashing, "SIGSEGV")
    (tmp_path / "go").touch()
    for each in waiting:
        each.wait(timeout=LONG)
    worker.wait_for(f"[job {crashing.id}]")


@pytest.mark.full
def test_a_blocked_loop_costs_its_neighbours_no_attempt(
    start: Start, client: Client, tmp_path: Path
) -> None:
    """The neighbour's time runs out first, but it fails only when it has run alone."""
    start("--concurrency=1000")
    victim = act_async.using(timeout="10s", max_attempts=2, backoff="1h")
    victims = [client.submit(victim, "hang") for _ in range(core_count())]
    begun(tmp_path, *victims)
    spinning = client.submit(act_async.using(timeout="11s"), "spin")
    for each in (*victims, spinning):
        (failure,) = until_sync(lambda: each.info()["failures"])  # noqa: B023
        assert "no end after" in failure["error"]
        assert each.info()["attempt"] == 1
    starts = (tmp_path / "begun").read_text().split()
    assert any(starts.count(str(each.id)) > 1 for each in victims)


def test_processes_are_replaced(start: Start, client: Client) -> None:
    """A process is replaced after a number of jobs, or after a job exceeds the memory limit."""
    worker = start("--max-jobs=2")
    pids = [client.submit(act).wait(timeout=LONG) for _ in range(4)]
    assert pids[0] == pids[1] != pids[2] == pids[3]
    assert worker.stop() == 0
    start("--max-memory=100MiB")
    assert 1 < len({client.submit(act, "leak").wait(timeout=LONG) for _ in range(7)}) < 7


def test_draining_and_health(start: Start, client: Client, tmp_path: Path) -> None:
    """SIGTERM may reach all of its own processes. A second one returns the jobs."""
    (port,) = free_port_numbers(1)
    worker = start(f"--health=127.0.0.1:{port}")
    waiting = client.submit(act, "command")
    until_sync((tmp_path / "forked").exists)
    hanging = client.submit(act, "hang")
    begun(tmp_path, waiting, hanging)
    with httpx.Client(
        base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=TIMEOUT_S
    ) as http:
        assert http.get("/ready").status_code == 200
        for pid in worker.pids():
            if b"tremula.worker" in read_strings(pid, "cmdline"):
                send_signal(pid, signal.SIGTERM)
        until_sync(lambda: http.get("/ready").text == "draining\n")
        assert http.get("/live").status_code == 200
    late = client.submit(act)
    (tmp_path / "go").touch()
    waiting.wait(timeout=LONG)
    until_sync(lambda: "returning" in worker.log or worker.process.terminate())
    assert worker.process.wait(TIMEOUT_S) == 0
    assert [(each.info()["state"], each.info()["attempt"]) for each in (hanging, late)] == [
        ("ready", 0)
    ] * 2
    until_sync(lambda: not worker.pids())


def test_nothing_survives_the_supervisor(start: Start, client: Client, tmp_path: Path) -> None:
    """Even a daemon in its own session and a process that holds the GIL are killed."""
    worker = start()
    begun(tmp_path, client.submit(act, "fork"), client.submit(act, "spin"))
    until_sync((tmp_path / "forked").exists)
    os.killpg(worker.process.pid, signal.SIGKILL)
    until_sync(lambda: not worker.pids())


def test_the_worker_outlives_its_other_processes(
    start: Start, client: Client, tmp_path: Path
) -> None:
    """The template and the keepers are killed too."""
    worker = start()
    hanging = client.submit(act, "hang")
    begun(tmp_path, hanging)
    for pid in set(worker.pids()) - {worker.process.pid}:
        send_signal(pid, signal.SIGKILL)
    fails(hanging, "SIGKILL")
    client.submit(act).wait(timeout=LONG)


def test_a_paused_supervisor_loses_its_job(start: Start, client: Client, tmp_path: Path) -> None:
    """The keeper ends the job with its lease, and the worker continues afterwards."""
    client.queue("harm").define(lease="2s")
    worker = start()
    begun(tmp_path, client.submit(act.using(key="k"), "hang"))
    worker.process.send_signal(signal.SIGSTOP)
    with (tmp_path / "k.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
    worker.process.send_signal(signal.SIGCONT)
    client.submit(act.using(max_attempts=5)).wait(timeout=LONG)


def test_an_unknown_job_waits_for_new_code(start: Start, client: Client, tmp_path: Path) -> None:
    """With --reload, the worker gets that code itself, and survives a broken import."""
    source = tmp_path / "app.py"
    code = 'from tremula import job\n@job("harm")\ndef {0}(job): return "{0}"\n'
    source.write_text(code.format("old"))
    worker = start("--reload", module="app.py")
    new = client.submit("harm", "new")
    until_sync(lambda: 'no function for "new"' in (new.info()["log"] or ""))
    source.write_text("def (")
    worker.wait_for("did not load")
    assert client.submit("harm", "old").wait(timeout=LONG) == "old"
    source.write_text("import logging, signal; logging.info('hanging'); signal.pause()")
    worker.wait_for("hanging")
    source.write_text(code.format("new"))
    worker.wait_for("running up to", 2)
    new.retry()
    assert new.wait(timeout=LONG) == "new"


def test_a_change_during_the_first_load(start: Start, client: Client, tmp_path: Path) -> None:
    """The import replaces its own file with an older one, as a deploy might at that moment."""
    code = 'from tremula import job\n@job("harm")\ndef version(job): return {}\n'
    (tmp_path / "next").write_text(code.format(2))
    deploy = 'import os; os.path.exists("next") and os.rename("next", "app.py")'
    (tmp_path / "app.py").write_text(code.format(1) + deploy)
    start("--reload", module="app").wait_for("running up to", 2)
    assert client.submit("harm", "version").wait(timeout=LONG) == 2


def test_a_removal_during_the_first_load(start: Start, tmp_path: Path) -> None:
    """The worker loads again, and finds that the module is missing."""
    (tmp_path / "plugin.py").write_text(
        "import os; os.path.exists(__file__) and os.remove(__file__)"
    )
    (tmp_path / "app.py").write_text(f"import plugin{ONE_AT_A_TIME}")
    start("--reload", module="app").wait_for("No module named 'plugin'")


ONE_AT_A_TIME = """
import os, time
from tremula import job
@job("harm", concurrency=1)
def alone(job):
    os.mkdir("running")
    while not os.path.exists("go"): time.sleep(0.01)  # sleep: polls for the test's file
    os.rmdir("running")
@job("harm")
def version(job):
    from library import VERSION
    return VERSION
"""


@pytest.mark.full
def test_a_reload_during_a_job(start: Start, client: Client, tmp_path: Path) -> None:
    """A package that only a job imports is watched too. `concurrency` counts the old code's job."""
    (tmp_path / "app.py").write_text(ONE_AT_A_TIME)
    (tmp_path / "library").mkdir()
    library = tmp_path / "library/__init__.py"
    library.write_text("VERSION = 1")
    worker = start("--reload", "--concurrency=3", module="app")
    client.submit("harm", "alone")
    until_sync((tmp_path / "running").exists)
    library.write_text("VERSION = 2")
    worker.wait_for("running up to", 2)
    second = client.submit("harm", "alone")
    assert client.submit("harm", "version").wait(timeout=LONG) == 2
    (tmp_path / "go").touch()
    second.wait(timeout=LONG)


@pytest.mark.full
def test_a_forbidden_queue_lets_the_others_drain(tmp_path: Path) -> None:
    """New code may name a queue for which the token has no grant."""
    source = tmp_path / "app.py"
    source.write_text(ONE_AT_A_TIME)
    with running_node(tmp_path) as address, ExitStack() as stack:
        with open_client(address) as anonymous:
            admin = anonymous.tokens.create("admin", ["admin"])["token"]
        client = stack.enter_context(open_client(address, options=ClientOptions(token=admin)))
        narrow = client.tokens.create("narrow", ["jobs.work:harm"])["token"]
        with WorkerProcess(address, tmp_path, *SUPERVISED, "app", TREMULA_TOKEN=narrow) as worker:
            running = client.submit("harm", "alone")
            until_sync((tmp_path / "running").exists)
            source.write_text(f"{ONE_AT_A_TIME}@job('other')\ndef other(job): pass")
            worker.process.send_signal(signal.SIGHUP)
            worker.wait_for("lacks the grant")
            (tmp_path / "go").touch()
            assert worker.process.wait(TIMEOUT_S) == 1
            assert running.info()["state"] == "completed"


WITH_A_THREAD = """
import os, pathlib
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pool
from tremula import job, on_shutdown, on_startup
os.chdir("data")
threads = ThreadPoolExecutor(1)
threads.submit(int).result()
@on_startup
async def start(): pathlib.Path(str(os.getpid())).touch()
@on_shutdown
def stop(): os.rename(str(os.getpid()), f"{os.getpid()}.ended")
@job("harm")
def use(job, text: str):
    with Pool(1) as pool:
        assert pool.apply(len, [text]) == 900_000
    return threads.submit(os.getpid).result()
"""


def test_code_that_cannot_be_forked(start: Start, client: Client, tmp_path: Path) -> None:
    """A thread from the import works in each process, as do callbacks and `multiprocessing`."""
    (tmp_path / "app.py").write_text(WITH_A_THREAD)
    (tmp_path / "data").mkdir()
    worker = start(module="app")
    pid = client.submit("harm", "use", {"text": "x" * 900_000}).wait(timeout=LONG)
    assert worker.stop() == 0
    assert (tmp_path / f"data/{pid}.ended").exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("", "no function in app has @job"),
        ("import missing_library", "missing_library"),
        ("f = job('harm', timeuot='1s')(lambda job: 1)", 'did you mean "timeout"'),
        ("f = job('harm', name='f')(lambda job: 1); on_startup(lambda: 1 / 0)", "ZeroDivision"),
    ],
)
def test_bad_code_fails_the_start(start: Start, tmp_path: Path, code: str, message: str) -> None:
    """The worker says why."""
    (tmp_path / "app.py").write_text(f"from tremula import job, on_startup\n{code}")
    worker = start(module="app")
    assert worker.process.wait(TIMEOUT_S) == 1
    assert message in worker.log


def test_a_deploy_in_place(start: Start, client: Client, tmp_path: Path) -> None:
    """New functions on disk change nothing until SIGHUP."""
    head = "from tremula import job\n"

    def deploy(*names: str) -> None:
        functions = [f'@job("harm")\ndef {each}(job): return "{each}"\n' for each in names]
        (tmp_path / "app.py").write_text(head + "".join(functions))

    deploy("greet")
    worker = start("--max-jobs=1", module="app")
    assert client.submit("harm", "greet").wait(timeout=LONG) == "greet"
    deploy("delete", "greet")
    assert client.submit("harm", "greet").wait(timeout=LONG) == "greet"
    deploy("other")
    worker.process.send_signal(signal.SIGHUP)
    worker.wait_for("running up to", 2)
    assert client.submit("harm", "other").wait(timeout=LONG) == "other"


HANGING_CALLBACKS = """
import os, threading
from tremula import job, on_shutdown, on_startup
on_startup(lambda: os.path.exists("hang") and threading.Event().wait())
on_shutdown(lambda: threading.Event().wait(20) or open("not-killed", "w"))
@job("harm")
def work(job: "JobContext", code: int = 0): return code and os._exit(code)
"""


@pytest.mark.full
def test_callbacks_that_hang(start: Start, client: Client, tmp_path: Path) -> None:
    """At the start, the job returns to its queue. At the end, --drain bounds the wait."""
    (tmp_path / "app.py").write_text(HANGING_CALLBACKS)
    worker = start("--drain=1s", module="app")
    fails(client.submit("harm", "work", {"code": 3}), "exit status 3")
    (tmp_path / "hang").touch()
    waiting = client.submit("harm", "work")
    queue = client.queue("harm")
    until_sync(lambda: waiting.info()["state"] == "running")
    queue.pause()
    worker.wait_for("a process did not start")
    until_sync(lambda: waiting.info()["attempt"] == 0)
    (tmp_path / "hang").unlink()
    queue.resume()
    waiting.wait(timeout=LONG)
    assert worker.stop() == 0
    assert not (tmp_path / "not-killed").exists()


LOCAL_SENTRY = """
import functools, json, sentry_sdk
from tremula import Snooze, job
class ToFile(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            with open("events", "a") as file:
                print(json.dumps(event), file=file)
sentry_sdk.init = functools.partial(
    sentry_sdk.init, "http://key@127.0.0.1/1", transport=ToFile, auto_enabling_integrations=False
)
@job("harm")
def divide(job): 1 / 0
@job("harm", loop="asyncio")
async def look_up(job): {}["key"]
@job("harm")
def later(job): raise Snooze("1h")
"""


def test_the_guides_middleware_reports_to_sentry(
    start: Start, client: Client, tmp_path: Path
) -> None:
    """Each failure is one event with its job's id. A snooze is none."""
    programs = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/guides/jobs.md").read_text(), re.DOTALL
    )
    (tmp_path / "app.py").write_text(
        LOCAL_SENTRY + next(each for each in programs if "sentry" in each)
    )
    worker = start("--concurrency=1", module="app")
    _, *failing = [client.submit("harm", name) for name in ("later", "divide", "look_up")]
    for each in failing:
        fails(each, "Error")
    assert worker.stop() == 0
    events = [json.loads(line) for line in complete_lines(tmp_path / "events")]
    found = [
        (int(each["tags"]["job.id"]), each["exception"]["values"][-1]["type"]) for each in events
    ]
    assert found == [(failing[0].id, "ZeroDivisionError"), (failing[1].id, "KeyError")]
