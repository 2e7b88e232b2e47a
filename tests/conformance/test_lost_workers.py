"""An event that kills its whole worker becomes a dead letter, and no other event does."""

from pathlib import Path

import pytest

from tests.conformance.outcomes import LONG
from tests.harness.cli_node import running_node
from tests.harness.waiting import TIMEOUT_S
from tests.harness.worker_processes import SHORT_LEASE, SUPERVISED, WorkerProcess
from tremula import open_client

PROGRAM = ("-m", "tests.conformance.hook_program", "blocking")
APP = """
import os, pathlib, signal, threading
from tremula import hook, on_startup

def kill_worker():
    os.kill(int(pathlib.Path("supervisor").read_text()), signal.SIGKILL)
    threading.Event().wait()

@on_startup
def load():
    if os.environ["FATAL"] == "startup": kill_worker()

@hook("images", start="earliest", max_attempts=1)
def resize(context):
    if context.key == os.environ["FATAL"]:
        with open("attempts", "a") as attempts: attempts.write(str(context.attempt))
        kill_worker()
    if os.environ["OTHERS"] == "hang": threading.Event().wait()
"""


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("place", ["supervised", pytest.param("program", marks=pytest.mark.full)])
def test_an_event_that_kills_its_worker(tmp_path: Path, place: str) -> None:
    """The others share its first two losses. A redrive starts without any."""
    (tmp_path / "app.py").write_text(APP)
    command = SUPERVISED if place == "supervised" else PROGRAM

    def start(fatal: str, others: str = "return") -> WorkerProcess:
        worker = WorkerProcess(address, tmp_path, *command, "app", FATAL=fatal, OTHERS=others)
        (tmp_path / "supervisor").write_text(str(worker.process.pid))
        return worker

    with running_node(tmp_path, SHORT_LEASE) as address, open_client(address) as client:
        revisions = [client.publish("images", b"", key=key) for key in ("a", "huge", "b")]
        for arguments in [("startup",), *[("huge", "hang")] * 2, *[("huge",)] * 3]:
            with start(*arguments) as worker:
                worker.process.wait(TIMEOUT_S)
        assert (tmp_path / "attempts").read_text() == "11123"
        with start("nothing"):
            for revision in revisions:
                client.wait_handled("resize", revision, timeout=LONG)
            (letter,) = client.group("hook.resize").dead_letters()
            assert (letter["revision"], letter["attempts"]) == (revisions[1], 3)
            assert letter["error"].startswith("worker_lost")
            ((_, redriven),) = client.request("dlq.redrive", ["hook.resize", [revisions[1]]])
            assert client.wait_handled("resize", redriven, timeout=LONG).state == "done"
