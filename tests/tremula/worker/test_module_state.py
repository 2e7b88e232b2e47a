"""What a module creates on import works in the processes of both supervised workers."""

import bz2
import gzip
import random
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.waiting import until_sync
from tests.tremula.worker.applications import Application
from tremula import JobFailed

pytestmark = pytest.mark.slow


@pytest.fixture(params=["worker", "django"])
def app(request: Any, address: str, tmp_path: Path) -> Iterator[Application]:
    with Application(request.param, address, tmp_path) as application:
        yield application


ALARM = """
import signal
def work(): return signal.alarm(600)
"""


def test_no_job_inherits_an_alarm(app: Application) -> None:
    """The process cancels it after the job that has set it."""
    worker = app.start(ALARM)
    assert [app.run(), app.run()] == [0, 0]
    assert "cancelled an alarm" in worker.log


EXIT_FUNCTIONS = """
import atexit, os
names = []
@atexit.register
def save():
    with open("output", "a") as file: file.write("".join(names))
def work(name):
    names.append(name)
    return os.getpid()
"""


def test_each_process_calls_the_exit_functions(app: Application, tmp_path: Path) -> None:
    """They save its data when it is replaced, and when the worker stops."""
    worker = app.start(EXIT_FUNCTIONS, "--max-jobs=2")
    (first,) = {app.run(name) for name in "ab"}
    until_sync(lambda: first not in worker.pids())
    assert app.run("c")
    assert worker.stop() == 0
    assert (tmp_path / "output").read_text() == "abc"


GENERATORS = """
import random
unseeded, seeded = random.Random(), random.Random(7)
def work(): return unseeded.random(), seeded.random()
"""


@pytest.mark.parametrize("app", ["worker"], indirect=True)
def test_processes_draw_different_numbers(app: Application) -> None:
    """A chosen seed still applies."""
    app.start(GENERATORS, "--max-jobs=1")
    first, second = app.run(), app.run()
    assert first[0] != second[0]
    assert first[1] == second[1] == random.Random(7).random()


BACKGROUND = """
import bz2, concurrent.futures, gzip, os, threading, tremula
@tremula.on_startup
def open_files():
    global output, other
    output = gzip.open(f"{os.getpid()}.gz", "wt")
    other = bz2.open(f"{os.getpid()}.bz2", "wt")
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
def test_threads_and_compressed_files_are_finished(app: Application, tmp_path: Path) -> None:
    """The processes before and after a reload each write a whole stream."""
    worker = app.start(BACKGROUND)
    app.run("a")
    worker.process.send_signal(signal.SIGHUP)
    worker.wait_for("running up to", 2)
    app.run("b")
    assert worker.stop() == 0
    lines = b"".join(gzip.decompress(each.read_bytes()) for each in tmp_path.glob("*.gz"))
    assert sorted(line[0] for line in lines.splitlines()) == [*b"ABab"]
    other = b"".join(bz2.decompress(each.read_bytes()) for each in tmp_path.glob("*.bz2"))
    assert sorted(other) == [*b"ab"]
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("app", ["django"], indirect=True)
def test_django_reports_what_its_processes_lose(app: Application) -> None:
    """An aborted task sends no signal."""
    source = "import os, signal\ndef work(stop): os.kill(os.getpid(), signal.Signals[stop])"
    worker = app.start(source)
    for count, stop in enumerate(["SIGKILL", "SIGUSR1"], 1):  # a timeout sends the latter
        with pytest.raises(JobFailed):
            app.run(stop)
        worker.wait_for("task_finished is not sent", count)
