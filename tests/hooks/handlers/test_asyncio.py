"""asyncio handlers and callbacks in a real handler host."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from hooks.handlers.inprocess import InlineRunner
from hooks.limits import HookLimits
from tests.harness.waiting import TIMEOUT_S, until
from tests.hooks.handlers.host_attempts import TIMED_OUT, overrun, run, running, write
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, definition
from tremula import HookContext, hook, put
from tremula.runtime.calls.outcomes import Failed, FailureKind, Postponed, Succeeded
from tremula.runtime.loading.registry import Registry

HANDLERS = """
import asyncio, os, sys, time, trio
from tremula import hook, put

@hook()
async def sleeps(context):
    await asyncio.sleep(float(context.event.value))
    return put("slept", "v")

returns_coroutine = hook(name="returns_coroutine")(lambda context: sleeps(context))

@hook()
async def exits_in_a_task(context):
    async def leave(): sys.exit("enough")
    await asyncio.create_task(leave())

@hook()
async def own_timeout(context): await asyncio.wait_for(asyncio.Event().wait(), 0)
@hook()
async def cancels_itself(context): raise asyncio.CancelledError
@hook(loop="asyncio")
async def blocks(context):
    os.mkdir(context.event.value)
    time.sleep(600)
@hook(loop="trio")
async def needs_asyncio(context): await asyncio.sleep(1)
@hook()
async def needs_trio(context): await trio.sleep(1)
@hook(loop="uvloop")
async def invalid(context): pass
"""
CALLBACKS = """
import asyncio, pathlib
from tremula import hook, on_shutdown, on_startup, put
calls = []

@on_startup
def first(): calls.append("first")

@on_startup
async def connect():
    if not pathlib.Path(__file__).with_name("up").exists():
        await asyncio.Event().wait()
    calls.append("connect")

@on_startup(loop="trio")
async def last(): calls.append("last")
@on_shutdown
def close(): pathlib.Path(__file__).with_name("closed").touch(exist_ok=False)
@on_shutdown
async def fails(): raise OSError("already gone")
@hook()
def uses_pool(context): return put("calls", " ".join(calls))
"""


@pytest.mark.slow
async def test_an_asyncio_handler_fails_alone(tmp_path: Path) -> None:
    """Timeouts, exits and a wrong loop fail one attempt. Only a blocked loop restarts the host."""
    async with running(files=write(tmp_path, handlers=HANDLERS)) as host:
        assert 'expected "asyncio" or "trio"' in host.code.problems[0].text
        for name, text, is_final in [
            ("exits_in_a_task", "SystemExit: enough", False),
            ("own_timeout", "TimeoutError", False),
            ("cancels_itself", "CancelledError", False),
            ("needs_asyncio", 'add loop="asyncio"', True),
            ("needs_trio", 'add loop="trio"', True),
        ]:
            outcome = await run(host, name)
            assert isinstance(outcome, Failed)
            assert (outcome.kind, outcome.final) == (FailureKind.ERROR, is_final)
            assert text in outcome.error
        for name in ("sleeps", "returns_coroutine"):
            assert await run(host, name, "0.001") == Succeeded((put("slept", "v"),))
            cancelled = Failed("cancelled at its timeout of 200 ms", kind=FailureKind.TIMEOUT)
            outcome = await run(host, name, "600", timeout_ms=200)
            assert replace(outcome, output="") == cancelled  # a stop may add where it was
        assert host.restarts == 0
        assert await overrun(host, "blocks", tmp_path) == TIMED_OUT


@pytest.mark.slow
async def test_a_failed_start_up_holds_the_handlers_until_it_succeeds(tmp_path: Path) -> None:
    """Each callback succeeds once and in order, except those of a module that failed to load."""
    broken = "import os, tremula\ntremula.on_startup(lambda: os._exit(1))\n1 / 0"
    files, log = write(tmp_path, broken=broken, pool=CALLBACKS, handlers=HANDLERS), ListLog()
    limits = HookLimits(host_callbacks_ms_max=2_000, host_restart_ms_max=100)
    host = make_host([], log, files=files, limits=limits)

    async def has_started() -> bool:
        return await run(host, "uses_pool") == Succeeded((put("calls", "first connect last"),))

    async with trio.open_nursery() as nursery:
        await nursery.start(host.run)
        assert "callback connect timed out" in str(host.startup_errors)
        for name in ("uses_pool", "sleeps"):
            assert isinstance(await run(host, name), Postponed)
        (tmp_path / "up").touch()
        await until(has_started)
        await host.shut_down()
        await host.shut_down()
        nursery.cancel_scope.cancel()
    assert (tmp_path / "closed").exists()
    (error,) = [fields for _, message, fields in log.lines if message == "shut-down failed"]
    assert "already gone" in str(error)


async def test_an_embedded_node_refuses_asyncio_code() -> None:
    """The error says why."""

    @hook()
    async def sleeps(context: HookContext) -> None:
        import asyncio

        await asyncio.sleep(1)  # sleep: fails at once

    registry = Registry()
    registry.add(sleeps)
    outcome = await InlineRunner(registry, ListLog()).execute(attempt(definition(name="sleeps")))
    assert "has only trio" in str(outcome)


NAMES_ITS_LOOP = """
from sniffio import current_async_library
from tremula import hook, put
@hook()
async def plain(context): return put("loop", current_async_library())
@hook(loop="asyncio")
async def declared(context): return put("loop", current_async_library())
"""


@pytest.mark.slow
async def test_the_projects_loop_replaces_the_default(tmp_path: Path) -> None:
    """A function's own `loop=` overrides it."""
    async with running(files=write(tmp_path, handlers=NAMES_ITS_LOOP), loop="trio") as host:
        assert await run(host, "plain") == Succeeded((put("loop", "trio"),))
        assert await run(host, "declared") == Succeeded((put("loop", "asyncio"),))


BREAKS_THE_LOOP = """
import asyncio, os
from tremula.runtime.tasks.asyncio_thread import AsyncioTask
async def close_selector():
    os.dup2(1, asyncio.get_running_loop()._selector.fileno())
    await asyncio.Event().wait()
try:
    AsyncioTask(close_selector).result()
except RuntimeError as error:
    print(error)
print(AsyncioTask(lambda: asyncio.sleep(0, "restarted")).result())
"""


def test_a_failed_asyncio_thread_leaves_no_caller_waiting() -> None:
    """The caller gets the error, and the next one gets a new loop."""
    command = [sys.executable, "-c", BREAKS_THE_LOOP]
    error, result = subprocess.check_output(command, text=True, timeout=TIMEOUT_S).splitlines()
    assert error.startswith("the asyncio event loop has failed: OSError")
    assert result == "restarted"
