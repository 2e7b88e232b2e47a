"""A fork while another thread uses Tremula for the first time."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tests.harness.waiting import TIMEOUT_S

FORKS_DURING_IMPORTS = """
import faulthandler, gc, os, sys, threading, tremula

def first_uses():
    with tremula.open_client(sys.argv[1]) as client:
        yield
        yield client.submit("q", "job", {})

        @tremula.job("q")
        def typed(job, number: int) -> int: ...

        yield
        yield client.submit(typed, 1)
        with client.lease("1h"):
            yield

def pause_in_import(event, args):
    if event == "exec" and args[0].co_filename.endswith(".py") and not forking.is_set():
        paused_or_done.set()
        forking.wait()

def use():
    try:
        next(uses)
    finally:
        paused_or_done.set()

uses = first_uses()
forking = threading.Event()
os.register_at_fork(before=forking.set)
sys.addaudithook(pause_in_import)
for _ in range(5):
    forking.clear()
    paused_or_done = threading.Event()
    thread = threading.Thread(target=use)
    thread.start()
    paused_or_done.wait()
    if os.fork() == 0:
        faulthandler.dump_traceback_later(float(sys.argv[2]), exit=True)
        list(first_uses())
        os._exit(not gc.isenabled())
    print(os.wait()[1])
    thread.join()
list(uses)
"""


@pytest.mark.slow
def test_a_child_can_use_what_another_thread_was_importing(tmp_path: Path) -> None:
    """Each first use is paused inside an import until a fork begins."""
    with running_node(tmp_path) as endpoint:
        command = [sys.executable, "-c", FORKS_DURING_IMPORTS, endpoint, str(TIMEOUT_S)]
        statuses = subprocess.check_output(command, text=True, timeout=5 * TIMEOUT_S).split()
    assert statuses == ["0"] * 5
