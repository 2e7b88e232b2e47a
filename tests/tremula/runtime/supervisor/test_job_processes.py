"""On a node, jobs and hooks have separate processes, unless they declare otherwise."""

from pathlib import Path

import pytest
import trio

from hooks.handlers.host import PythonRunner
from hooks.limits import HookLimits
from tests.harness.waiting import until
from tests.hooks.handlers.host_attempts import KILL_SOON_MS, LONG_MS, run, running, write
from tests.hooks.hosts import make_host
from tests.hooks.workbench import attempt, definition, write_event
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.tasks.cancel_signal import CancelSignal

APP = """
import os, pathlib, time
from tremula import hook, job
folder = pathlib.Path(__file__).parent

@hook()
def crashes(context): os._exit(1)
@hook()
def overruns(context):
    try:
        time.sleep(600)  # sleep: blocks outside Python
    finally:
        (folder / "cleaned").touch()
@job("q")
def obeys(job):
    while job.progress(1): time.sleep(0.01)  # sleep: polls for the cancellation
@job("q")
def once(job):
    (folder / "begun").touch(exist_ok=False)
    while not (folder / "go").exists(): time.sleep(0.01)  # sleep: polls for the test's file
"""
MOSTLY_QUICK = """
import os
from tremula import job
record = open(f"{__file__}.begun", "a", buffering=1)
@job("q")
def quick(job):
    record.write(f"{job.id}\\n")
    if job.id == 20: os._exit(1)
    if job.id == 40: sum(range(10**15))
"""
SHARING = """
import os, threading
from tremula import hook, job
from tremula.runtime.api.exceptions import TryAgain
meeting = threading.Barrier(2)
prices = {}
UNITS = {"kg": 1000}

@hook()
def caches(context): prices["tea"] = UNITS["kg"]
@hook()
def slow_hook(context): assert prices
@hook()
def later(context): raise TryAgain("busy", 1500.0)
@job("q", isolation="none")
def quotes(job): return len(prices)
@job("q")
def alone(job): return UNITS and os.getpid()
@job("q", isolation="shared")
def meets(job): meeting.wait()
@job("q")
async def together(job): return os.getpid()
"""
SAVES_A_COUNT = """
import os, pathlib
from tremula import hook, job, on_shutdown
folder = pathlib.Path(__file__).parent
count = 0

@hook()
def counts(context):
    global count
    count += 1
@job("q")
def notes_its_process(job): (folder / "pid").write_text(str(os.getpid()))
@on_shutdown
def save():
    if count:
        try: os.kill(int((folder / "pid").read_text()), 0)
        except ProcessLookupError: pass
        else: raise RuntimeError("the job's process could still overwrite the count")
    (folder / "count").write_text(str(count))
    if not count and (folder / "hang").exists(): sum(range(10**15))
"""


async def run_job(host: PythonRunner, name: str, revision: int = 1) -> Outcome:
    handler = definition(name=name, execution_mode="job", timeout_ms=600_000)
    delivery = Delivery(write_event(revision), name, False, is_job=True)
    return await host.execute(attempt(handler, deliveries=(delivery,), job_output=lambda *_: None))


@pytest.mark.slow
@pytest.mark.parametrize("has_begun", [True, False])
async def test_a_cancellation_waits_for_no_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_begun: bool
) -> None:
    """It reaches the job's process although the pool never checks that."""
    monkeypatch.setattr("tremula.runtime.supervisor.pool.CHECK_INTERVAL_S", 3_600)
    begun = trio.Event()
    cancelled = CancelSignal()
    job = attempt(
        definition(name="obeys", execution_mode="job", timeout_ms=600_000),
        deliveries=(Delivery(write_event(1), "obeys", False, is_job=True),),
        job_output=lambda *_: begun.set(),
        cancel_signal=cancelled,
    )

    async def cancel() -> None:
        if has_begun:
            await begun.wait()
        cancelled.set()

    async with running(files=write(tmp_path, app=APP)) as host, trio.open_nursery() as nursery:
        nursery.start_soon(cancel)
        assert await host.execute(job) == Succeeded()


@pytest.mark.slow
async def test_a_hook_cannot_repeat_a_job(tmp_path: Path) -> None:
    """Neither its timeout, at which it cleans up, nor its crash reaches the job."""

    async def do_harm() -> None:
        await until((tmp_path / "begun").exists)
        while not (tmp_path / "cleaned").exists():  # on a busy machine, it may not even begin
            overdue = await run(host, "overruns", timeout_ms=200)
            assert isinstance(overdue, Failed)
            assert "interruption.py" not in overdue.output
        assert isinstance(await run(host, "crashes"), Failed)
        (tmp_path / "go").touch()

    files = write(tmp_path, app=APP)
    async with running(files=files, grace_ms=KILL_SOON_MS) as host, trio.open_nursery() as nursery:
        nursery.start_soon(do_harm)
        assert await run_job(host, "once") == Succeeded()


@pytest.mark.slow
async def test_quick_jobs_do_not_suffer_from_the_one_before_them(tmp_path: Path) -> None:
    """They queue in one process, and each runs once even behind a crash or a held GIL."""
    outcomes: dict[int, Outcome] = {}

    async def note(job_id: int) -> None:
        outcomes[job_id] = await run_job(host, "quick", job_id)

    files = write(tmp_path, app=MOSTLY_QUICK)
    async with running(files=files, grace_ms=KILL_SOON_MS) as host, trio.open_nursery() as nursery:
        for job_id in range(1, 44):
            if job_id < 18 or 22 < job_id < 37:
                await note(job_id)
            else:
                nursery.start_soon(note, job_id)
        await until(lambda: len(outcomes) == 42)
        nursery.cancel_scope.cancel()
    assert [job_id for job_id, each in outcomes.items() if each != Succeeded()] == [20]
    begun = (tmp_path / "app.py.begun").read_text().split()
    assert len(begun) == len(set(begun))


@pytest.mark.slow
async def test_code_that_relies_on_its_globals(tmp_path: Path) -> None:
    """Jobs that declare it keep their process, as do async jobs and a hook's own jobs."""

    async def meet(job_id: int) -> None:
        assert await run_job(host, "meets", job_id) == Succeeded()

    async with running(files=write(tmp_path, app=SHARING)) as host:
        assert await run(host, "caches") == Succeeded()
        assert await run(host, "later") == Failed("busy", retry_after_ms=1500)
        handler = definition(name="slow_hook", execution_mode="job")
        assert await host.execute(attempt(handler, job_output=lambda *_: None)) == Succeeded()
        assert await run_job(host, "quotes") == Succeeded(result="1")
        home = await run_job(host, "together")
        assert await run_job(host, "alone") != home
        async with trio.open_nursery() as nursery:
            nursery.start_soon(meet, 1)
            nursery.start_soon(meet, 2)
        assert await run_job(host, "together") == home


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
async def test_the_hooks_process_stops_last(tmp_path: Path, hangs: bool) -> None:
    """Its saved count stands, even if a job's process uses up its time."""
    limits = HookLimits()
    if hangs:
        (tmp_path / "hang").touch()
        limits = HookLimits(host_callbacks_ms_max=2_000)
    host = make_host([], files=write(tmp_path, app=SAVES_A_COUNT), limits=limits)
    async with trio.open_nursery() as nursery:
        await nursery.start(host.run)
        for _ in range(5):
            assert await run(host, "counts") == Succeeded()
        assert await run_job(host, "notes_its_process") == Succeeded()
        await host.shut_down()
        nursery.cancel_scope.cancel()
    assert (tmp_path / "count").read_text() == "5"


BLOCKS_THE_LOOP = """
import asyncio, pathlib, threading
from tremula import job
@job("q", loop="asyncio")
async def once(job):
    (pathlib.Path(__file__).parent / "begun").touch(exist_ok=False)
    await asyncio.Event().wait()
@job("q", loop="asyncio")
async def blocks(job):
    (pathlib.Path(__file__).parent / "blocked").touch()
    threading.Event().wait()
"""


async def test_a_blocked_loop_delays_the_kill_only_for_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The job with one attempt can never finish, and must not start again."""
    monkeypatch.setattr("tremula.runtime.supervisor.child.BLOCKED_LOOP_S_MAX", 0.2)
    event = write_event(1)._replace(data=(b"", None, {"job-max_attempts": "1"}))

    async def fail(name: str, timeout_ms: int, error: str) -> None:
        handler = definition(name=name, execution_mode="job", timeout_ms=timeout_ms)
        deliveries = (Delivery(event, name, False, is_job=True),)
        job = attempt(handler, deliveries=deliveries, job_output=lambda *_: None)
        assert error in (await host.execute(job)).error

    files = write(tmp_path, app=BLOCKS_THE_LOOP)
    async with running(files=files) as host, trio.open_nursery() as nursery:
        nursery.start_soon(fail, "once", 600_000, "a neighbour blocked the event loop")
        await until((tmp_path / "begun").exists)
        nursery.start_soon(fail, "blocks", 1_000, "timeout")
        await until((tmp_path / "blocked").exists)
        (child,) = host._jobs.children
        _, blocking = child.calls.values()
        blocking.deadline -= LONG_MS / 1000  # skips the grace period
