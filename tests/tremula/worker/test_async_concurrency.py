"""With `async_concurrency`, async jobs do not wait for cores, and all others keep their limits."""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest

from tests.harness.growing_files import complete_lines
from tests.harness.programs import gated_jobs
from tests.harness.waiting import TIMEOUT_S, until_sync
from tests.harness.worker_processes import WorkerProcess
from tremula import Client, submit
from tremula.runtime.processes.resources import core_count
from tremula.testing import LocalCluster

pytestmark = pytest.mark.slow
LONG = f"{TIMEOUT_S:.0f}s"
MODULE = gated_jobs.__name__
SUPERVISED = ("-m", "tremula.worker")
IN_PROGRAM = f"""
import tremula
from {MODULE} import *
tremula.open_client().work(QUEUE, [blocks, waits, limited, once, agent])
"""
RELOADED = f"""
import os
from {MODULE} import QUEUE, block_at, job, wait_at
os.environ["TREMULA_ASYNC_CONCURRENCY"] = "20"
@job(QUEUE)
"""
AS_ASYNC = "async def changes(job, gate):\n    await wait_at(gate)\n"
AS_SYNC = "def changes(job, gate):\n    block_at(gate)\n"
MANAGE = """
import os, django, django.conf, django.core.management
queue = os.environ["GATED_QUEUE"]
backend = {"BACKEND": "tremula.django.backend.TremulaBackend", "QUEUES": [queue]}
apps = ["tremula.django", "shop", *(["django_tasks"] if django.VERSION < (6,) else [])]
django.conf.settings.configure(SECRET_KEY="test", INSTALLED_APPS=apps, TASKS={"default": backend})
django.core.management.execute_from_command_line()
"""
TASKS = f"""
import {MODULE} as gated
try:
    from django.tasks import task
except ImportError:
    from django_tasks import task
@task(queue_name=gated.QUEUE)
async def waits(gate):
    await gated.wait_at(gate)
"""


class Gates:
    """One queue, its workers, and the files through which a test holds their jobs."""

    def __init__(self, client: Client, address: str, folder: Path, stack: ExitStack) -> None:
        self.client = client
        self.folder = folder
        self.queue = f"gated-{token_hex(4)}"
        self._address = address
        self._stack = stack

    def start(self, *arguments: str, **variables: str) -> WorkerProcess:
        variables |= {"GATES": str(self.folder), "GATED_QUEUE": self.queue}
        worker = WorkerProcess(self._address, self.folder, *arguments, **variables)
        return self._stack.enter_context(worker)

    def submit(self, name: str, gate: str, count: int = 1) -> list[Any]:
        payload = gate if name == "agent" else {"gate": gate}
        return self.client.submit_many([submit(self.queue, name, payload)] * count)

    def begun(self, gate: str, count: int) -> list[int]:
        """Wait until this many jobs have reached a gate, and return the process of each."""
        record = self.folder / f"{gate}.begun"
        until_sync(lambda: record.exists() and len(complete_lines(record)) >= count, gate)
        return [int(line) for line in complete_lines(record)]

    def leased(self) -> list[int]:
        return sorted(self.client.queue(self.queue).find(state="running"))

    def open(self, gate: str, handles: list[Any] | None = None) -> list[Any]:
        (self.folder / gate).touch()
        return [each.wait(timeout=LONG) for each in handles or ()]


@pytest.fixture
def gates(client: Client, address: str, tmp_path: Path) -> Iterator[Gates]:
    with ExitStack() as stack:
        yield Gates(client, address, tmp_path, stack)


def ids(handles: list[Any]) -> list[int]:
    return [each.id for each in handles]


def check_hundred_runs(gates: Gates, processes_max: int) -> None:
    runs = gates.submit("agent", "run", 101)
    assert len(set(gates.begun("run-async", 100))) <= processes_max
    gates.open("run-async")
    assert len(gates.begun("run-sync", 100)) == 100
    assert len(gates.begun("run-async", 100)) == 100
    gates.open("run-sync", runs)


@pytest.mark.costly
@pytest.mark.parametrize(
    "command", [(*SUPERVISED, MODULE), ("-c", IN_PROGRAM)], ids=["supervised", "in_program"]
)
def test_a_hundred_runs_wait_together(gates: Gates, command: tuple[str, ...]) -> None:
    """They do so in async steps and in sync ones, and share the processes."""
    gates.start(*command)
    check_hundred_runs(gates, core_count())


@pytest.mark.costly
def test_a_hundred_runs_wait_together_on_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's declarations also reach the workers of the test fixture."""
    monkeypatch.setenv("GATES", str(tmp_path))
    with LocalCluster(hooks=[MODULE]) as cluster:
        gates = Gates(cluster.client, cluster.endpoint, tmp_path, ExitStack())
        gates.queue = gated_jobs.QUEUE
        check_hundred_runs(gates, 1)
        gates.queue = "fixture"
        cluster.start_worker(gated_jobs.blocks, queue=gates.queue)
        cluster.start_worker(gated_jobs.waits, queue=gates.queue)
        handles = gates.submit("waits", "a", 10) + gates.submit("blocks", "a", 2)
        gates.begun("a", 12)
        gates.open("a", handles)


@pytest.mark.costly
def test_sync_jobs_keep_their_limit_beside_async_ones(gates: Gates) -> None:
    """Their backlog stays in the queue, where a worker without the option finds it. Both drain."""
    first = gates.start(*SUPERVISED, MODULE, "--concurrency=2", TREMULA_ASYNC_CONCURRENCY="50")
    waiting = gates.submit("waits", "async", 20)
    blocking = gates.submit("blocks", "sync", 6)
    sync_processes = gates.begun("sync", 2)
    assert len({*sync_processes} - {*gates.begun("async", 20)}) == 2
    assert gates.leased() == ids(waiting + blocking[:2])
    second = gates.start(*SUPERVISED, MODULE, "--concurrency=3")
    assert set(gates.begun("sync", 5)[2:]) <= set(second.pids())
    assert gates.leased() == ids(waiting + blocking[:5])
    first.process.terminate()
    first.wait_for("waiting for the running jobs")
    assert gates.open("sync", blocking) + gates.open("async", waiting) == [1] * 26
    assert first.process.wait(TIMEOUT_S) == 0
    waiting = gates.submit("waits", "explicit", 5)
    gates.begun("explicit", 3)
    until_sync(lambda: gates.leased() == ids(waiting[:3]))
    assert len(gates.begun("explicit", 3)) == 3


def test_lower_limits_leave_the_slots_to_sync_jobs(gates: Gates) -> None:
    """That holds for the option, and for a function's own `concurrency`."""
    gates.start(*SUPERVISED, MODULE, "--concurrency=8", TREMULA_ASYNC_CONCURRENCY="4")
    limited = gates.submit("limited", "limited", 10)
    gates.begun("limited", 3)
    waiting = gates.submit("waits", "async", 10)
    gates.open("sync", gates.submit("blocks", "sync"))
    assert len(gates.begun("limited", 3)) == 3
    assert len(gates.begun("async", 1)) == 1
    gates.open("limited")
    assert gates.open("async", limited + waiting) == [1] * 20


@pytest.mark.costly
def test_a_crash_costs_no_attempt_and_spares_jobs_that_run_once(gates: Gates) -> None:
    """The suspects then run alone, but only as many as there are slots."""
    gates.start(*SUPERVISED, MODULE, "--concurrency=3", TREMULA_ASYNC_CONCURRENCY="100")
    once = gates.submit("once", "once")
    waiting = gates.submit("waits", "async", 20)
    shared = set(gates.begun("async", 20))
    assert gates.begun("once", 1)[0] not in shared
    for pid in shared:
        os.kill(pid, signal.SIGKILL)
    assert len(set(gates.begun("async", 22)[20:])) == 2
    until_sync(lambda: len(gates.leased()) == 3)
    assert gates.open("async", waiting) + gates.open("once", once) == [1] * 21
    assert len(gates.begun("once", 1)) == 1


@pytest.mark.skipif(core_count() < 2, reason="async jobs have only one process")
def test_new_jobs_avoid_a_blocked_loop(gates: Gates) -> None:
    """They do so although its process has the fewest jobs."""
    gates.start(*SUPERVISED, MODULE)
    gates.submit("blocks_loop", "blocked")
    gates.begun("blocked", 1)
    for count in range(1, core_count() + 3):
        gates.submit("idles", "idle")
        gates.begun("idle", count)


@pytest.mark.costly
def test_a_reload_changes_a_function_between_async_and_sync(gates: Gates) -> None:
    """The module sets the option, and jobs of the old code keep running."""
    source = gates.folder / "app.py"
    source.write_text(RELOADED + AS_ASYNC)
    worker = gates.start("-B", *SUPERVISED, "app", "--concurrency=2")

    def reload(function: str, loads: int) -> None:
        source.write_text(RELOADED + function)
        worker.process.send_signal(signal.SIGHUP)
        worker.wait_for("their own limit of 20", loads)

    old = gates.submit("changes", "old", 8)
    gates.begun("old", 8)
    reload(AS_SYNC, 2)
    new = gates.submit("changes", "new", 8)
    gates.begun("new", 2)
    until_sync(lambda: gates.leased() == ids(old + new[:2]))
    assert len(gates.begun("new", 2)) == 2
    gates.open("new", new)
    reload(AS_ASYNC, 3)
    newest = gates.submit("changes", "newest", 12)
    gates.begun("newest", 12)
    gates.open("old", old)
    gates.open("newest", newest)


@pytest.mark.costly
@pytest.mark.parametrize("flags", [[], ["--threads"]], ids=["processes", "threads"])
def test_async_django_tasks_wait_together(gates: Gates, flags: list[str]) -> None:
    """Django's worker otherwise runs one task at a time."""
    (gates.folder / "shop").mkdir()
    (gates.folder / "shop" / "tasks.py").write_text(TASKS)
    (gates.folder / "manage.py").write_text(MANAGE)
    gates.start("manage.py", "tremula_worker", *flags)
    task = submit(gates.queue, "shop.tasks.waits", {"args": ["task"]})
    handles = gates.client.submit_many([task] * 12)
    assert len(set(gates.begun("task", 12))) <= core_count()
    gates.open("task", handles)


def test_commands_are_not_async_jobs(gates: Gates) -> None:
    """Each is a process, although `cluster job work` awaits them."""
    script = f"from {MODULE} import block_at; block_at('command')"
    command = "-m", "cluster.cli", "job", "work", gates.queue, "--", sys.executable, "-c", script
    handles = gates.submit("any", "", 2)
    gates.start(*command, TREMULA_ASYNC_CONCURRENCY="50")
    gates.begun("command", 1)
    assert gates.leased() == ids(handles[:1])
    gates.open("command", handles)
