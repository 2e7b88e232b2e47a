"""The replacement of a process in which a sync hook was interrupted spares the other hooks."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from hooks.handlers.host import PythonRunner
from tests.harness.process_state import is_alive
from tests.harness.waiting import until
from tests.hooks.handlers.host_attempts import (
    LONG_MS,
    cancel_once_it_hangs,
    overrun,
    ready_pid,
    run,
    run_attempt,
    running,
    write,
)
from tests.hooks.workbench import ListLog, attempt, definition
from tremula.runtime.calls.outcomes import Failed, Succeeded
from tremula.runtime.supervisor import hook_pool, tainted

APP = """
import fcntl, os, pathlib, time
from tremula import hook, on_startup, put
folder = pathlib.Path(__file__).parent
broken = []

@hook()
def hangs(context):
    if context.attempt == 1:
        broken.append(True)
        (folder / "hangs").mkdir()
        while True: time.sleep(0.01)  # sleep: code that overruns
@hook()
def is_slow(context):
    with open(folder / "starts", "a") as starts: starts.write("x")
    while not (folder / "go").exists(): time.sleep(0.01)  # sleep: polls for the test's file
@hook()
def suffers(context):
    is_slow(context)
    assert not broken
@hook()
def tells_its_process(context): return put("pid", str(os.getpid()))
"""
CALLBACKS = """
from tremula import on_shutdown
def note(text):
    with open(folder / "order", "a") as order: order.write(text)
@on_startup
def load(): note("up ")
@on_shutdown
def save(): note("down ")
"""
OVERLAPPING = """
from tremula import on_shutdown
on_shutdown(broken.clear, overlap=True)
@on_shutdown(overlap=True)
def close(): (folder / "closed").touch()
"""
EXCLUSIVE = """
@on_startup
def lock():
    global source
    source = open(__file__)
    fcntl.flock(source, fcntl.LOCK_EX | fcntl.LOCK_NB)
"""


def starts(folder: Path) -> int:
    return len((folder / "starts").read_text()) if (folder / "starts").exists() else 0


@asynccontextmanager
async def neighbour(
    host: PythonRunner, folder: Path, name: str = "is_slow"
) -> AsyncIterator[trio.Nursery]:
    """Run a hook until the block ends. It must succeed."""

    async def succeed() -> None:
        assert await run(host, name) == Succeeded()

    before = starts(folder)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(succeed)
        await until(lambda: starts(folder) > before)
        yield nursery
        (folder / "go").touch()


@pytest.mark.slow
async def test_only_the_retry_waits_for_a_slow_neighbour(tmp_path: Path) -> None:
    """The old process may hold the locks of the first attempt."""

    async def retry() -> None:
        handler = definition(name="hangs", timeout_ms=LONG_MS)
        assert await run_attempt(host, attempt(handler, number=2)) == Succeeded()
        assert not is_alive(first)

    async with running(files=write(tmp_path, app=APP)) as host:
        first = await ready_pid(host)
        async with neighbour(host, tmp_path) as nursery:
            assert isinstance(await overrun(host, "hangs", tmp_path), Failed)
            nursery.start_soon(retry)
            assert await ready_pid(host) != first
    assert starts(tmp_path) == 1


async def test_a_neighbour_that_fails_afterwards_loses_no_attempt(tmp_path: Path) -> None:
    """The interruption, here for a handover, may have broken what they share."""
    async with (
        running(files=write(tmp_path, app=APP)) as host,
        neighbour(host, tmp_path, "suffers"),
    ):
        first = host.pid
        await cancel_once_it_hangs(host, "hangs", tmp_path)
        await until(lambda: host.pid not in (None, first))
    assert starts(tmp_path) == 2


@pytest.mark.slow
async def test_code_that_starts_only_once_waits_without_backoff(tmp_path: Path) -> None:
    """No hook runs in the successor whose start-up has failed."""
    log = ListLog()
    async with running(files=write(tmp_path, app=APP + EXCLUSIVE), log=log) as host:
        async with neighbour(host, tmp_path) as nursery:
            await overrun(host, "hangs", tmp_path)
            nursery.start_soon(ready_pid, host)
            await until(lambda: host.restarts)
            assert host.hooks.can_start
        assert (host.restarts, starts(tmp_path)) == (1, 1)


@pytest.mark.slow
async def test_a_hook_that_keeps_overrunning_is_isolated(tmp_path: Path) -> None:
    """Each timeout would otherwise leave another process behind."""
    async with running(files=write(tmp_path, app=APP)) as host, neighbour(host, tmp_path):
        await overrun(host, "hangs", tmp_path)
        await overrun(host, "hangs", tmp_path)
        pid = await ready_pid(host)
        await overrun(host, "hangs", tmp_path)
        assert await ready_pid(host) == pid


async def test_at_the_limit_the_oldest_process_makes_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its calls are repeated, and do not fail."""
    monkeypatch.setattr(tainted, "TAINTED_MAX", 1)
    monkeypatch.setattr(hook_pool, "HOOK_WAIT_S_MAX", 0)
    async with running(files=write(tmp_path, app=APP)) as host, neighbour(host, tmp_path):
        first = await ready_pid(host)
        await overrun(host, "hangs", tmp_path)
        await ready_pid(host)
        assert not is_alive(first)
    assert starts(tmp_path) == 2


@pytest.mark.slow
async def test_a_successor_starts_up_after_the_shutdown(tmp_path: Path) -> None:
    """It may load what that has saved."""
    async with running(files=write(tmp_path, app=APP + CALLBACKS)) as host:
        async with neighbour(host, tmp_path):
            await overrun(host, "hangs", tmp_path)
            (old,) = host.hooks.children
            await until(lambda: host.hooks._tainted.age_s(old) > 3 * hook_pool.CALLS_WAIT_S)
            assert host.hooks.children == [old]
        await host.wait_ready()
        assert (tmp_path / "order").read_text() == "up down up "


@pytest.mark.slow
async def test_a_shutdown_that_may_overlap_holds_no_hook(tmp_path: Path) -> None:
    """It still runs, after the old process's last call."""
    async with running(files=write(tmp_path, app=APP + OVERLAPPING)) as host:
        first = await ready_pid(host)
        async with neighbour(host, tmp_path):
            await overrun(host, "hangs", tmp_path)
            assert await ready_pid(host) != first
            assert not (tmp_path / "closed").exists()
        await until((tmp_path / "closed").exists)
    assert starts(tmp_path) == 1


@pytest.mark.slow
async def test_a_long_wait_names_the_declaration(tmp_path: Path) -> None:
    """One function without it keeps the order, and only that one is named."""
    log = ListLog()
    files = write(tmp_path, app=APP + CALLBACKS + OVERLAPPING)
    async with running(files=files, log=log) as host, neighbour(host, tmp_path):
        await overrun(host, "hangs", tmp_path)
        await until(lambda: "@on_shutdown(overlap=True)" in str(log.lines))
        assert len(host.hooks.children) == 1
        assert host.hooks.awaits_shutdown
    assert [fields["callbacks"] for *_, fields in log.lines if "callbacks" in fields] == ["save"]
