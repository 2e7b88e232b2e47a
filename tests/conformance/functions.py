"""The functions of the cases in cases.py. Each appends what it does to a file, its trace."""

import asyncio
import ctypes
import fcntl
import logging
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from uuid import UUID

import trio

from tremula import (
    BlockingRun,
    GiveUp,
    HookContext,
    JobContext,
    Run,
    Snooze,
    StepFailed,
    hook,
    job,
    workflow,
)

STARTED: list[str] = []


def note(context: Any, line: str) -> None:
    with Path(context.event.headers["trace"]).open("a") as trace:
        trace.write(f"{line}\n")


def middleware(context: Any) -> Iterator[None]:
    """app.py registers this, because an import must not change the tests' process."""
    try:
        yield
    except Exception as error:
        if "trace" in context.event.headers:
            note(context, f"saw {type(error).__name__}")
        raise


def hang() -> NoReturn:
    while True:
        time.sleep(0.02)  # sleep: code that overruns


# --- jobs ---


@job("typed", "send.*", tags=["any"])
def send_any(job: JobContext) -> None:
    note(job, "any")


@job("typed", "send.sms", tags=["sms"], priority="high")
def send_sms(job: JobContext) -> None:
    note(job, "sms")


@job("typed", key="ledger", max_attempts=8, backoff="0s")
def post(job: JobContext) -> None:
    if job.attempt < 8:
        raise Busy(503)
    note(job, str(job.key))


@dataclass(frozen=True)
class Busy(Exception):
    """`contextlib.contextmanager` would replace this with FrozenInstanceError."""

    code: int


@job("typed", retry_on=[Busy], backoff="0s")
def frozen_error(job: JobContext) -> None:
    if job.attempt == 1:
        raise Busy(503)


@job("typed")
def after_startup(job: JobContext) -> None:
    note(job, " ".join(STARTED))


def overrun(context: Any) -> None:
    try:
        note(context, "began")
        hang()
    finally:
        note(context, "finally")


async def overrun_async(context: Any, event: Any) -> None:
    try:
        note(context, "began")
        await event.wait()
    finally:
        note(context, "finally")


@job("typed", timeout="200ms", max_attempts=1)
def overruns(job: JobContext) -> None:
    overrun(job)


@job("typed", timeout="200ms", max_attempts=1, loop="trio")
async def overruns_on_trio(job: JobContext) -> None:
    await overrun_async(job, trio.Event())


@job("typed", timeout="200ms", max_attempts=1, loop="asyncio")
async def overruns_on_asyncio(job: JobContext) -> None:
    await overrun_async(job, asyncio.Event())


async def catch_cancellation(context: Any, event: Any) -> None:
    with suppress(BaseException):
        await overrun_async(context, event)


@job("typed", timeout="200ms", max_attempts=1, loop="trio")
async def catches_on_trio(job: JobContext) -> None:
    await catch_cancellation(job, trio.Event())


@job("typed", timeout="200ms", max_attempts=1, loop="asyncio")
async def catches_on_asyncio(job: JobContext) -> None:
    await catch_cancellation(job, asyncio.Event())


@job("typed", timeout="200ms", max_attempts=1, loop="trio")
async def blocks_its_loop(job: JobContext) -> None:
    note(job, "began")
    time.sleep(0.3)  # noqa: ASYNC251  # sleep: code that overruns
    note(job, "finally")


@job("typed", timeout="300ms", max_attempts=1)
def misses_its_stop_signal(job: JobContext) -> None:
    """As if another thread had got the signal. The keeper's SIGTERM then ends the sleep."""
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    ctypes.PyDLL(None).sleep(600)
    note(job, "went on")


@job("typed", timeout="300ms", max_attempts=1)
def loses_its_command(job: JobContext) -> None:
    """Only the end of its command tells it of the stop."""
    command = subprocess.Popen(["sleep", "600"])
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    command.wait()


@job("typed", concurrency=1, max_attempts=1)
def gated(job: JobContext, gate: str) -> None:
    note(job, "began")
    while not Path(gate).exists():
        time.sleep(0.02)  # sleep: polls for the test's signal


# --- workflows ---


class Bank:
    """The outside world of a run whose charge overruns."""

    def __init__(self, context: Any) -> None:
        self._context = context

    def charge(self) -> None:
        self._check_alone()
        with _CHARGING:
            hang()

    def refund(self) -> None:
        self._check_alone()
        note(self._context, "refund")

    def _check_alone(self) -> None:
        if _CHARGING.locked():
            note(self._context, "beside a charge")


_CHARGING = threading.Lock()
_CHARGE: Any = {"timeout": "100ms", "max_attempts": 2, "backoff": "0s"}


@workflow("typed")
def pays(run: BlockingRun) -> None:
    bank = Bank(run.context)
    try:
        run.step("charge", bank.charge, **_CHARGE)
    except StepFailed:
        run.step("refund", bank.refund)


async def pay(run: Run) -> None:
    bank = Bank(run.context)
    try:
        await run.step("charge", bank.charge, **_CHARGE)
    except StepFailed:
        await run.step("refund", bank.refund)


pays_on_trio = workflow("typed", name="pays_on_trio", loop="trio")(pay)
pays_on_asyncio = workflow("typed", name="pays_on_asyncio", loop="asyncio")(pay)


def use_account(path: str, action: str) -> None:
    """Its lock shows an overlap across processes. A charge blocks while the test holds the gate."""
    with Path(path).open("a", buffering=1) as account, Path(path).with_name("gate").open() as gate:
        fcntl.flock(account, fcntl.LOCK_EX | fcntl.LOCK_NB)
        account.write(f"{action}\n")
        if action == "charge":
            fcntl.flock(gate, fcntl.LOCK_SH)


@workflow("typed", max_attempts=1)
def blocks(run: BlockingRun, path: str) -> None:
    with suppress(StepFailed):
        run.step("charge", use_account, path, "charge", timeout="2s", max_attempts=1)
    run.step("refund", use_account, path, "refund", max_attempts=1)


@workflow("typed", max_attempts=1, loop="trio")
async def blocks_on_trio(run: Run, path: str) -> None:
    with suppress(StepFailed):
        await run.step("charge", use_account, path, "charge", timeout="2s", max_attempts=1)
    await run.step("refund", use_account, path, "refund", max_attempts=1)


@workflow("typed", max_attempts=1, loop="asyncio")
async def blocks_when_interrupted(run: Run, path: str) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(run.step("charge", use_account, path, "charge"), 2)
    await run.step("refund", use_account, path, "refund", max_attempts=1)


@workflow("typed", timeout="2s", max_attempts=30, backoff="0s", loop="asyncio")
async def blocks_until_its_timeout(run: Run, path: str) -> None:
    action = "charge" if run.context.attempt == 1 else "refund"
    await run.step(action, use_account, path, action, max_attempts=1)


@workflow("typed", max_attempts=1, loop="asyncio")
async def blocks_when_restarted(run: Run, path: str) -> None:
    if Path(path).exists():  # noqa: ASYNC240
        await run.step("refund", use_account, path, "refund", max_attempts=1)
        return
    charge = asyncio.ensure_future(run.step("charge", use_account, path, "charge"))
    await run.step("begun", wait_for_text, path)
    await run.restart(path)
    await charge


def wait_for_text(path: str) -> None:
    while not (Path(path).exists() and Path(path).read_text()):
        time.sleep(0.02)  # sleep: polls for another step


def hold_account(path: str) -> None:
    """Keep the account's lock until the test opens the gate."""
    with Path(path).open("a", buffering=1) as account:
        fcntl.flock(account, fcntl.LOCK_SH)
        account.write("charge\n")
        wait_for_text(str(Path(path).with_name("gate")))


@workflow("typed")
def holds(run: BlockingRun, path: str) -> None:
    run.step("charge", hold_account, path, timeout="1h")


async def hold(run: Run, path: str) -> None:
    await run.step("charge", hold_account, path)


holds_on_trio = workflow("typed", name="holds_on_trio", loop="trio")(hold)
holds_on_asyncio = workflow("typed", name="holds_on_asyncio", loop="asyncio")(hold)


def swallow_the_stop() -> None:
    with suppress(BaseException):
        hang()


@workflow("typed", timeout="300ms", max_attempts=1)
def swallows_its_stop(run: BlockingRun) -> None:
    run.step("charge", swallow_the_stop)


@workflow("typed")
def has_a_fatal_step(run: BlockingRun) -> None:
    run.step("divide", lambda: 1 / 0, max_attempts=1)


# --- hooks ---


@dataclass
class Deposit:
    id: UUID
    cents: int


@hook("case.credit", start="earliest")
def credit(context: HookContext, deposit: Deposit) -> None:
    note(context, f"{deposit.id.int} {context.events[0].content()['cents']}")


@hook("case.snoozes", start="earliest", max_attempts=1)
def snoozes(context: HookContext) -> None:
    is_first = not Path(context.event.headers["trace"]).read_text()
    note(context, f"attempt {context.attempt}")
    if is_first:
        raise Snooze("1ms")


@hook("case.returns_give_up", start="earliest", max_attempts=3)
def returns_give_up(context: HookContext) -> Any:
    return GiveUp("no such account")


@hook("case.raises", start="earliest", max_attempts=1)
def raises(context: HookContext) -> None:
    logging.getLogger("shop").warning("the ledger is %s", "closed")
    _open_ledger()


def _open_ledger() -> None:
    raise KeyError("ledger")


@hook("case.hook_overruns", start="earliest", max_attempts=1, timeout="200ms")
def hook_overruns(context: HookContext) -> None:
    overrun(context)


@hook("case.falls_back_on_trio", start="earliest", max_attempts=1, timeout="200ms", loop="trio")
async def falls_back_on_trio(context: HookContext) -> None:
    await catch_cancellation(context, trio.Event())


@hook("case.falls_back", start="earliest", max_attempts=1, timeout="200ms", loop="asyncio")
async def falls_back(context: HookContext) -> None:
    await catch_cancellation(context, asyncio.Event())


@hook("case.hook_is_stuck", start="earliest", max_attempts=1, timeout="200ms")
def hook_is_stuck(context: HookContext) -> None:
    threading.Event().wait()
