"""A worker immediately continues the work of a dead one, given proof that the code has ended."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex

import pytest

from tests.harness.growing_files import complete_lines
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import Client
from tremula.runtime.processes.end_proof import ended_sessions
from tremula.runtime.processes.process_tree import read_process, send_signal
from tremula.runtime.supervisor.call import CLEANUP_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]
APPLICATION = """
import fcntl, os, subprocess
from tremula import hook, job

def hold(kind):
    '''Start a grandchild that holds a lock, unless an earlier attempt's still has it.'''
    lock = open(kind + ".lock", "w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        kind = "overlap"
    child = subprocess.Popen(["sleep", "600"], pass_fds=[lock.fileno()], start_new_session=True)
    with open("starts", "a") as file:
        print(kind, os.getppid(), child.pid, file=file)
    child.wait()

@job("NAME")
def work(job):
    hold("job")

@hook("NAME", name="NAME", timeout="30s", max_attempts=4)
def handle(context):
    hold("hook")
"""
CONTINUED = "has died, and its"
NAMESPACE = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc")
Start = Callable[..., WorkerProcess]


@pytest.fixture
def name(tmp_path: Path) -> str:
    """The name of a queue, a topic and a hook. Its lease outlasts each wait of a test."""
    name = f"n{token_hex(4)}"
    (tmp_path / "app.py").write_text(APPLICATION.replace("NAME", name))
    return name


@pytest.fixture
def start(address: str, client: Client, tmp_path: Path, name: str) -> Iterator[Start]:
    """Start a worker, optionally through another command."""
    client.queue(name).define(lease="10m")
    with ExitStack() as workers:

        def start(*wrapper: str, records: str = "records") -> WorkerProcess:
            program, *arguments = [*wrapper, sys.executable, *SUPERVISED, "app"]
            worker = WorkerProcess(
                address, tmp_path, *arguments, python=program, TREMULA_RESTART_DIR=records
            )
            workers.enter_context(worker)
            workers.callback(lambda: print(worker.log[-3_000:]))
            worker.wait_for(HOOKS_READY)
            worker.wait_for("running up to")
            return worker

        yield start


def starts(folder: Path, count: int) -> list[list[str]]:
    """Wait for so many starts, and return the kind, the keeper and the grandchild of each."""
    path = folder / "starts"
    until_sync(lambda: path.exists() and len(complete_lines(path)) >= count, f"{count} starts")
    return [line.split() for line in complete_lines(path)]


def records_in(folder: Path) -> list[Path]:
    return sorted((folder / "records").iterdir())


def kill_all_processes(worker: WorkerProcess, spared: int = 0) -> None:
    """Leave its keepers no time to record anything."""
    pids = [pid for pid in worker.pids() if pid != spared]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            send_signal(pid, number)
    until_sync(lambda: all(not (each := read_process(pid)) or each.is_dead for pid in pids))


@pytest.mark.parametrize("is_sibling", [False, True], ids=["successor", "sibling"])
def test_the_work_of_a_killed_worker_continues(
    start: Start, client: Client, tmp_path: Path, name: str, is_sibling: bool
) -> None:
    """Its job and its event each count a loss."""
    first = start()
    handle = client.submit(name, "work")
    client.publish(name, b"", key="k")
    starts(tmp_path, 2)
    second = start() if is_sibling else None
    first.process.kill()
    second = second or start()
    second.wait_for(CONTINUED, 2)
    assert sorted(kind for kind, *_ in starts(tmp_path, 4)) == ["hook", "hook", "job", "job"]
    assert client.request("job.show", [name, handle.id])["losses"] == 1
    until_sync(lambda: len(records_in(tmp_path)) == 1)


@pytest.mark.costly
def test_an_event_that_kills_its_workers_ends_as_a_dead_letter(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """Each restart counts its loss, although the session ends early."""
    worker = start()
    client.publish(name, b"", key="k")
    for count in range(1, 6):
        starts(tmp_path, count)
        worker.process.kill()
        worker = start()
    until_sync(lambda: client.request("dlq.list", [f"hook.{name}"]))


def test_a_living_worker_keeps_its_work(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """Its record is locked, even while it is stopped, and a copy of that is another file."""
    first = start()
    (record,) = records_in(tmp_path)
    copy = Path(shutil.copy(record, record.with_stem(f"{record.stem}0")))
    client.submit(name, "work")
    starts(tmp_path, 1)
    first.process.send_signal(signal.SIGSTOP)
    copy.write_bytes(record.read_bytes().replace(b"\n1", b"\n0"))
    assert ended_sessions(record) is ended_sessions(copy) is None


def test_a_grandchild_that_outlives_its_keeper_leaves_no_proof(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """The lock is free, but the lease applies."""
    first = start()
    (record,) = records_in(tmp_path)
    client.submit(name, "work")
    ((_, _, grandchild),) = starts(tmp_path, 1)
    kill_all_processes(first, spared=int(grandchild))
    assert ended_sessions(record) is None
    second = start()
    until_sync(lambda: client.request("queue.show", [name])["workers"] == 2)
    assert CONTINUED not in second.log


@pytest.mark.parametrize("damage", [b"", b"{}\n", b"[]\n", b"\xff", b'{"boot": "other"}\n'])
def test_a_damaged_record_proves_nothing(tmp_path: Path, damage: bytes) -> None:
    """Neither does one from another boot."""
    (tmp_path / "record").write_bytes(damage)
    assert ended_sessions(tmp_path / "record") is None


def test_the_end_of_a_container_is_proof(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """The worker is the first process of a PID namespace."""
    if subprocess.run([*NAMESPACE, "true"], check=False).returncode:
        pytest.skip("needs PID namespaces")
    first = start(*NAMESPACE)
    client.submit(name, "work")
    starts(tmp_path, 1)
    kill_all_processes(first)
    start(*NAMESPACE)
    assert [kind for kind, *_ in starts(tmp_path, 2)] == ["job", "job"]


def test_the_end_of_a_cgroup_is_proof(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """systemd removes a service's cgroup, and creates it again."""
    roots = [Path("/sys/fs/cgroup", each) for each in ("unified", "")]
    root = next((each for each in roots if (each / "cgroup.controllers").exists()), None)
    if root is None or not os.access(root, os.W_OK):
        pytest.skip("needs a writable cgroup hierarchy")
    cgroup = root / f"tremula-test-{name}"
    cgroup.mkdir()
    try:
        first = start("sh", "-c", f'echo $$ > {cgroup}/cgroup.procs && exec "$@"', "sh")
        (record,) = records_in(tmp_path)
        client.submit(name, "work")
        starts(tmp_path, 1)
        kill_all_processes(first)
        assert ended_sessions(record) is None
    finally:
        until_sync(lambda: not (cgroup / "cgroup.procs").read_text())
        cgroup.rmdir()
    start()
    assert [kind for kind, *_ in starts(tmp_path, 2)] == ["job", "job"]


def test_a_record_needs_a_private_directory_and_ends_with_its_worker(
    start: Start, tmp_path: Path
) -> None:
    """With `off`, there is none."""
    assert start().stop() == start(records="off").stop() == 0
    assert not records_in(tmp_path)
    assert not (tmp_path / "off").exists()
    (tmp_path / "records").chmod(0o777)
    assert "only this user can write" in start().log
    assert not records_in(tmp_path)


def test_a_worker_that_is_the_first_process_leaves_no_zombies(
    start: Start, client: Client, tmp_path: Path, name: str
) -> None:
    """It inherits the keepers of the code that a reload replaces."""
    if subprocess.run([*NAMESPACE, "true"], check=False).returncode:
        pytest.skip("needs PID namespaces")
    worker = start(*NAMESPACE)
    client.submit(name, "work")
    ((_, _, grandchild),) = starts(tmp_path, 1)
    processes = {pid: read_process(pid) for pid in worker.pids()}
    first = next(pid for pid, each in processes.items() if each.parent == worker.process.pid)
    for pid in processes.keys() - {first, worker.process.pid}:
        send_signal(pid, signal.SIGKILL)
    until_sync(lambda: sum(map(bool, map(read_process, processes))) == 2, grandchild)


LINGERING = """
import asyncio, time
from pathlib import Path
from tremula import job

def note(text):
    with open("starts", "a") as file:
        print(text, file=file)

@job("NAME", overlap=True, isolation="shared")
async def render(job):
    note("render")
    await asyncio.to_thread(time.sleep, 600)

@job("NAME", isolation="shared")
async def send(job):
    note("send")
    while not Path("go").exists():
        await asyncio.sleep(0.02)
"""


def test_a_taken_job_that_cannot_stop_restarts_no_neighbour(
    address: str, client: Client, tmp_path: Path, name: str
) -> None:
    """Its thread runs on in the process of a job without `overlap`, until that job has ended."""
    (tmp_path / "app.py").write_text(LINGERING.replace("NAME", name))
    arguments = (*SUPERVISED, "app", "--concurrency", "2")
    with WorkerProcess(address, tmp_path, *arguments) as worker:
        render, send = client.submit(name, "render"), client.submit(name, "send")
        starts(tmp_path, 2)
        client.request("group.join", [f"job.{name}", "other", 60_000])
        worker.process.send_signal(signal.SIGSTOP)
        until_sync(lambda: client.request("job.show", [name, render.id])["losses"])
        client.request("group.fetch", [f"job.{name}", "other", 1, 10_000, 0])
        before = set(worker.pids())
        worker.process.send_signal(signal.SIGCONT)
        worker.wait_for("was stopped: taken over")
        time.sleep(3 * CLEANUP_S)  # sleep: nothing may happen
        assert before <= set(worker.pids())
        (tmp_path / "go").touch()
        send.wait()
        until_sync(lambda: not before <= set(worker.pids()))
        assert sorted(starts(tmp_path, 2)) == [["render"], ["send"]]
