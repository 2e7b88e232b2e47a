"""What a module creates on import works in the processes of both supervised workers."""

import bz2
import gzip
import random
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest

from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import Client, JobFailed

pytestmark = pytest.mark.slow

AS_JOB = """
from tremula import job
@job("{queue}", "app.tasks.run")
def run(job, args: list): return dict(value=work(*args))
"""
AS_TASK = """
from tremula.django.framework import base
@base.task
def run(*args): return work(*args)
"""
SETTINGS = """
INSTALLED_APPS = ["tremula.django", "app"]
BACKEND = "tremula.django.backend.TremulaBackend"
TASKS = dict(default=dict(BACKEND=BACKEND, OPTIONS=dict(QUEUE_PREFIX="{prefix}")))
"""


class App:
    """Runs the function `work` of some source code, as a job or as a Django task."""

    def __init__(self, kind: str, address: str, client: Client, folder: Path) -> None:
        self.workers = ExitStack()
        self._kind = kind
        self._address = address
        self._client = client
        self._folder = folder
        self._prefix = token_hex(4)
        self._queue = f"{self._prefix}default"

    def start(self, source: str, *flags: str, settings: str = "") -> WorkerProcess:
        package = self._folder / "app"
        package.mkdir()
        (package / "__init__.py").touch()
        if self._kind == "django":
            source += AS_TASK
            (package / "models.py").write_text("from app import tasks")  # also in the supervisor
            (package / "settings.py").write_text(SETTINGS.format(prefix=self._prefix) + settings)
            command = ["-m", "django", "tremula_worker", "--settings=app.settings"]
        else:
            source += AS_JOB.format(queue=self._queue)
            command = [*SUPERVISED, "app.tasks"]
        (package / "tasks.py").write_text(source)
        worker = WorkerProcess(self._address, self._folder, *command, "--concurrency=1", *flags)
        self.workers.callback(lambda: print(worker.log))
        return self.workers.enter_context(worker)

    def run(self, *args: object) -> Any:
        job = self._client.submit(self._queue, "app.tasks.run", {"args": args}, max_attempts=1)
        return job.wait(timeout="90s")["value"]


@pytest.fixture(params=["plain", "django"])
def app(request: Any, address: str, client: Client, tmp_path: Path) -> Iterator[App]:
    app = App(request.param, address, client, tmp_path)
    with app.workers:
        yield app


SHAREABLE = """
import csv, os, pathlib, sentry_sdk, signal, tempfile
class Buffering(sentry_sdk.transport.Transport):
    events = []
    def capture_envelope(self, envelope): self.events.append(envelope.get_event())
    def flush(self, *_, **__):
        with open("sentry", "a") as file:
            while self.events: file.write(self.events.pop(0).get("message", ""))
sentry_sdk.init("http://key@127.0.0.1/1", transport=Buffering, auto_enabling_integrations=False)
rows = csv.writer(open("rows", "w"))
rows.writerow(["header"])
folder = tempfile.TemporaryDirectory(dir=".", prefix="scratch")
def work(name):
    if name == "crash": os._exit(1)
    assert signal.alarm(600) == 0
    rows.writerow([name])
    sentry_sdk.capture_message(name)
    pathlib.Path(folder.name, name).touch()
    return len(os.listdir(folder.name))
"""


@pytest.mark.costly
def test_forks_share_files_and_folders(app: App, tmp_path: Path) -> None:
    """A crash loses no earlier job's rows, and no job inherits an alarm."""
    worker = app.start(SHAREABLE, "--max-jobs=2")
    assert app.run("a") == 1
    with pytest.raises(JobFailed, match="died"):
        app.run("crash")
    assert [app.run(name) for name in "bcd"] == [2, 3, 4]
    assert worker.stop() == 0
    assert (tmp_path / "rows").read_text().split() == ["header", *"abcd"]
    assert sorted((tmp_path / "sentry").read_text()) == [*"bcd"]
    assert not list(tmp_path.glob("scratch*"))
    assert "overwrites" not in worker.log


EXIT_FUNCTIONS = """
import atexit, os, pathlib, shutil, tempfile
folder = tempfile.mkdtemp(dir=".", prefix="scratch")
atexit.register(shutil.rmtree, folder)
output = open("output", "w")
print("header", file=output, flush=True)
names = []
@atexit.register
def save():
    print(*names, file=output)
    pathlib.Path("last").write_text("".join(names))
def work(name):
    names.append(name)
    return os.path.isdir(folder) and os.getpid()
"""


def test_each_import_has_its_exit_functions_called_once(app: App, tmp_path: Path) -> None:
    """They save the data of their own process, and remove nothing that another one uses."""
    worker = app.start(EXIT_FUNCTIONS, "--max-jobs=2")
    (first,) = {app.run(name) for name in "ab"}
    until_sync(lambda: first not in worker.pids())
    assert app.run("c")
    assert worker.stop() == 0
    assert (tmp_path / "output").read_text().split() == ["header", *"abc"]
    assert (tmp_path / "last").read_text() == "c"
    assert not list(tmp_path.glob("scratch*"))


GENERATORS = """
import random
unseeded, seeded = random.Random(), random.Random(7)
def work(): return unseeded.random(), seeded.random()
"""


@pytest.mark.parametrize("app", ["plain"], indirect=True)
def test_processes_draw_different_numbers(app: App) -> None:
    """A chosen seed still applies."""
    app.start(GENERATORS, "--max-jobs=1")
    first, second = app.run(), app.run()
    assert first[0] != second[0]
    assert first[1] == second[1] == random.Random(7).random()


BACKGROUND = """
import bz2, concurrent.futures, gzip, os, threading, tremula
output = gzip.open("output.gz", "at")
other = bz2.open("other.bz2", "wt")
stopping = threading.Event()
tremula.on_shutdown(stopping.set)
pool = concurrent.futures.ThreadPoolExecutor(1)
def work(name):
    print(name, os.urandom(200_000).hex(), file=output)
    other.write(name)
    pool.submit(stopping.wait)
    pool.submit(print, name.upper(), file=output)
"""


@pytest.mark.costly
def test_threads_and_compressed_files_are_finished(app: App, tmp_path: Path) -> None:
    """The processes before and after a reload each add a whole stream."""
    worker = app.start(BACKGROUND)
    app.run("a")
    worker.process.send_signal(signal.SIGHUP)
    worker.wait_for("running up to", 2)
    app.run("b")
    assert worker.stop() == 0
    with gzip.open(tmp_path / "output.gz", "rt") as lines:
        assert sorted(line[0] for line in lines) == [*"ABab"]
    assert sorted(bz2.decompress((tmp_path / "other.bz2").read_bytes())) == [*b"ab"]
    assert "corrupt" not in worker.log
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("app", ["django"], indirect=True)
def test_a_file_of_a_late_import(app: App, tmp_path: Path) -> None:
    """It is flushed too, and the worker says that other processes would truncate it."""
    (tmp_path / "late.py").write_text("output = open('output', 'w')")
    worker = app.start("def work(): import late; late.output.write('a')")
    app.run()
    assert (tmp_path / "output").read_text() == "a"
    assert "opens output overwrites it" in worker.log


@pytest.mark.parametrize("app", ["django"], indirect=True)
def test_a_project_that_opens_a_port(app: App) -> None:
    """Only one process can import it, so its tasks run in threads."""
    (port,) = free_port_numbers(1)
    source = f"import os, socket\nserver = socket.create_server(('127.0.0.1', {port}))"
    worker = app.start(f"{source}\nwork = os.getpid")
    assert app.run() == worker.process.pid
    assert worker.stop() == 0


FIXED_PATHS = """
import atexit, os, pathlib, shutil, weakref
from os import remove
for name in "one", "two", "three":
    os.makedirs(name, exist_ok=True)
for name in "a.pid", "b.pid", "c.pid":
    open(name, "a").close()
atexit.register(shutil.rmtree, "one")
atexit.register(os.remove, "a.pid")
weakref.finalize(os, shutil.rmtree, "two")
names = []
@atexit.register
def save():
    shutil.rmtree("three")
    remove("b.pid")
    pathlib.Path("c.pid").unlink()
    open("lock", "x").close()
    pathlib.Path("last").unlink(missing_ok=True)
    with open("last", "x") as file: file.write("".join(names))
    remove("lock")
def work(name):
    names.append(name)
    paths = "one/file", "two/file", "three/file", "a.pid", "b.pid", "c.pid"
    for path in paths:
        with open(path, "a") as file: file.write(name)
    return os.getpid(), list({pathlib.Path(path).read_text() for path in paths})
"""


@pytest.mark.costly
def test_fixed_paths_are_removed_only_when_the_worker_stops(app: App, tmp_path: Path) -> None:
    """The rest of an exit function still runs in a process that is replaced."""
    worker = app.start(FIXED_PATHS, "--max-jobs=2")
    (first,) = {app.run(name)[0] for name in "ab"}
    until_sync(lambda: first not in worker.pids())
    assert (tmp_path / "last").read_text() == "ab"
    assert app.run("c")[1] == ["abc"]
    assert worker.stop() == 0
    assert (tmp_path / "last").read_text() == "c"
    assert {each.name for each in tmp_path.iterdir() if each.suffix != ".log"} == {"app", "last"}
    assert "Traceback" not in worker.log


LIBRARY = """
import atexit, os, random, shutil, tempfile
importer, generator, folder = os.getpid(), random.Random(), tempfile.mkdtemp(dir=".")
@atexit.register
def close():
    shutil.rmtree(folder)
    open(f"closed-{os.getpid()}", "w").close()
def work(): return importer, os.listdir(folder), generator.random()
"""


@pytest.mark.parametrize("app", ["plain"], indirect=True)
def test_a_library_does_not_prevent_forks(app: App, tmp_path: Path) -> None:
    """Each fork calls its exit function, and draws other numbers from its generator."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "library.py").write_text(LIBRARY)
    app.start("import sys; sys.path += ['site-packages']; from library import work", "--max-jobs=1")
    first = app.run()
    until_sync(lambda: list(tmp_path.glob("closed-*")))
    second = app.run()
    assert first[:2] == second[:2]
    assert first[2] != second[2]


@pytest.mark.parametrize("app", ["django"], indirect=True)
def test_django_reports_what_its_processes_lose(app: App) -> None:
    """Settings load before their files can be shared, and an aborted task sends no signal."""
    source = "import os, signal\ndef work(stop): os.kill(os.getpid(), signal.Signals[stop])"
    worker = app.start(source, settings="output = open('output', 'w')")
    for count, stop in enumerate(["SIGKILL", "SIGUSR1"], 1):  # a timeout sends the latter
        with pytest.raises(JobFailed):
            app.run(stop)
        worker.wait_for("task_finished is not sent", count)
    assert "each import of the code empties output" in worker.log
