"""A worker leaves the signal handlers of its program, and of forked children, as they were."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S
from tremula.client.api.jobs.stop_signals import on_stop_signal

FORKING_WORKER = """
import asyncio, os, signal, sys, trio, tremula
from tests.hooks.forking_handlers import forks
_, address, flavour = sys.argv

@tremula.job(flavour, name="any")
def run(job):
    try:
        forks(job)
        print("done")
    finally:
        if os.getpid() == PID:
            os.kill(PID, signal.SIGTERM)

async def main(open_client):
    async with open_client(address) as client:
        await client.work(flavour, [run])

PID = os.getpid()
with tremula.open_client(address) as client:
    client.submit(flavour, "any")
    if flavour == "blocking":
        client.work(flavour, [run])
if flavour == "asyncio":
    asyncio.run(main(tremula.open_asyncio_client))
if flavour == "trio":
    trio.run(main, tremula.open_trio_client)
"""


@pytest.fixture
def calls() -> Iterator[list[str]]:
    """Install a SIGTERM handler of the program, which adds to the list."""
    calls: list[str] = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: calls.append("program"))
    yield calls
    signal.signal(signal.SIGTERM, before)


@pytest.mark.slow
@pytest.mark.parametrize("flavour", ["blocking", "asyncio", "trio"])
def test_a_job_can_fork(endpoint: str, flavour: str) -> None:
    """Its children die of SIGTERM, and the worker still drains on it."""
    command = [sys.executable, "-c", FORKING_WORKER, endpoint, flavour]
    assert subprocess.check_output(command, cwd=ROOT, timeout=TIMEOUT_S) == b"done\n"


def test_one_signal_stops_all_workers_and_then_the_program(calls: list[str]) -> None:
    """The program's handler waits for the drain, because it may exit immediately."""
    with on_stop_signal(lambda: calls.append("a")), on_stop_signal(lambda: calls.append("b")):
        signal.raise_signal(signal.SIGTERM)
        calls.append("drained")
    assert calls == ["a", "b", "drained", "program"]


def test_workers_may_end_in_any_order(calls: list[str]) -> None:
    """The program gets its own handler back, not that of the first worker."""
    with ExitStack() as second, on_stop_signal(lambda: calls.append("a")):
        second.enter_context(on_stop_signal(lambda: calls.append("b")))
    signal.raise_signal(signal.SIGTERM)
    assert calls == ["program"]


def test_a_handler_that_the_program_sets_meanwhile_stays(calls: list[str]) -> None:
    """A server may start after the worker."""
    with on_stop_signal(lambda: calls.append("worker")):
        signal.signal(signal.SIGTERM, lambda number, frame: calls.append("server"))
    signal.raise_signal(signal.SIGTERM)
    assert calls == ["server"]
