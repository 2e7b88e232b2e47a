"""Write handler modules, start a real handler host, and run attempts in it."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from math import inf
from pathlib import Path

import trio
import trio.testing

from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Tasks
from hooks.handlers.host import PythonRunner
from hooks.limits import HookLimits
from tests.harness.waiting import TIMEOUT_S, until
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, definition, write_event
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Succeeded
from tremula.runtime.project import Loop

LONG_MS = 30_000  # healthy code meets this limit even on a busy machine
KILL_SOON_MS = 100  # the grace period in tests whose handlers ignore their stop
LIMITS = HookLimits(
    host_grace_ms=LONG_MS,
    lease_margin_ms=LONG_MS,
    member_ttl_ms=2 * LONG_MS,
    host_restart_ms_first=10,
)
TIMED_OUT = Failed("killed at its timeout: it did not return", kind=FailureKind.TIMEOUT)


def write(folder: Path, **modules: str) -> list[str]:
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(text)
    return [str(folder / f"{name}.py") for name in modules]


@asynccontextmanager
async def running(
    *modules: str,
    log: ListLog | None = None,
    files: Sequence[str] = (),
    loop: Loop | None = None,
    grace_ms: int = LONG_MS,
) -> AsyncIterator[PythonRunner]:
    limits = replace(LIMITS, host_grace_ms=grace_ms)
    host = make_host(modules, log or ListLog(), files=files, loop=loop, limits=limits)
    async with trio.open_nursery() as nursery:
        with trio.fail_after(TIMEOUT_S):
            await nursery.start(host.run)
        with trio.fail_after(TIMEOUT_S):
            yield host
        nursery.cancel_scope.cancel()


async def run(
    host: PythonRunner, name: str, value: str = "0", timeout_ms: int = LONG_MS
) -> Outcome:
    handler = definition(name=name, timeout=f"{timeout_ms}ms")
    return await run_attempt(host, attempt(handler, write_event(value=value.encode())))


async def overrun(host: PythonRunner, name: str, folder: Path) -> Outcome:
    """Run a handler whose timeout passes as soon as it hangs, and never before it has begun."""
    hangs = folder / "hangs"

    async def expire() -> None:
        while await until(hangs.exists):  # it may be repeated in another process
            hangs.rmdir()
            for child in host.hooks.children:
                for call in child.calls.values():
                    if call.request.handler == name:
                        call.deadline = -inf

    async with trio.open_nursery() as nursery:
        nursery.start_soon(expire)
        outcome = await run(host, name, str(hangs))
        nursery.cancel_scope.cancel()
    return outcome


async def cancel_once_it_hangs(host: PythonRunner, name: str, folder: Path) -> None:
    hangs = folder / "hangs"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, host, name, str(hangs))
        await until(hangs.exists)
        nursery.cancel_scope.cancel()
    hangs.rmdir()


async def run_attempt(host: PythonRunner, attempt: Attempt) -> Outcome:
    """Run an attempt as the hook service does, and stop it on cancellation."""
    outcomes: list[Outcome | None] = []
    ended = trio.Event()

    def on_end(outcome: Outcome | None) -> None:
        outcomes.append(outcome)
        ended.set()

    async with trio.open_nursery() as nursery:
        stop = host.begin(attempt, Tasks(nursery), on_end)
        try:
            await ended.wait()
        finally:
            stop()
            stop()  # an attempt with several events is stopped once per event
    (outcome,) = outcomes
    assert outcome is not None
    return outcome


async def ready_pid(host: PythonRunner) -> int:
    outcome = await run(host, "tells_its_process")
    assert isinstance(outcome, Succeeded)
    return int(bytes(outcome.effects[0].arguments[1]))  # type: ignore[call-overload]
