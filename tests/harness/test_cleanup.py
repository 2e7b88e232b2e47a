"""A benchmark or proof that is terminated leaves no process behind."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cleanup import kill_at_exit
from tests.harness.paths import ROOT
from tests.harness.process_state import is_alive
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until, until_sync

SCRIPT = """
import os, signal, subprocess
from tests.harness.cleanup import kill_at_exit, scratch_folder
with scratch_folder("test-"):
    command = ["sh", "-c", "sleep 600 & echo $$ $!; wait"]
    server = subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True, text=True)
    kill_at_exit(server.pid)
    pids = server.stdout.readline()
    os.killpg(server.pid, signal.SIGSTOP)
    print(pids, flush=True)
    os.read(0, 1)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_signal_stops_a_suspended_server_and_its_child(number: int, tmp_path: Path) -> None:
    """The script dies of the signal. Its folder is deleted too, unless the signal is SIGKILL."""
    reset = "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL)"  # in case of nohup
    with subprocess.Popen(
        [sys.executable, "-c", reset + SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        cwd=ROOT, env={**os.environ, "TMPDIR": str(tmp_path)},
    ) as script:  # fmt: skip
        assert script.stdout is not None
        pids = [*map(int, script.stdout.readline().split())]
        assert [*map(is_alive, pids)] == [True, True]
        script.send_signal(number)
        assert script.wait(TIMEOUT_S) == -number
    until_sync(lambda: not any(map(is_alive, pids)))
    assert any(tmp_path.iterdir()) == (number == signal.SIGKILL)


def test_scripts_register_the_processes_that_they_start() -> None:
    """A module that starts a background process for a benchmark or proof calls `kill_at_exit`."""
    ends_with_its_parent = {"packages.py", "celery_program.py"}  # by a pipe, by its process group
    forgotten = [
        str(path)
        for folder in ("benchmarks", "proofs", "tests/harness")
        for path in (ROOT / folder).rglob("*.py")
        if not path.name.startswith("test_") and path.name not in ends_with_its_parent
        if re.search(r"\b(Popen|open_process)\(", source := path.read_text())
        if "kill_at_exit(" not in source
    ]
    assert forgotten == []


@pytest.mark.slow
async def test_terminated_cluster_bench_deletes_its_group(tmp_path: Path) -> None:
    """`cluster bench` runs against clusters that stay, so it cleans up there."""
    async with RealCluster(tmp_path, ["a"]) as cluster, cluster.client() as client:
        command = [sys.executable, "-m", "cluster.cli", "bench", "-w", "competing"]
        with subprocess.Popen(  # noqa: ASYNC220
            [*command, "--events", "300000"], env=cluster.cli_environment(), start_new_session=True
        ) as bench:
            kill_at_exit(bench.pid)
            await until(lambda: client.request("group.list", []))
            bench.terminate()
            assert await until(bench.poll) == 128 + signal.SIGTERM
        assert not await client.request("group.list", [])
