"""What a node makes of its process, seen in processes of their own."""

from __future__ import annotations

import ast
import os
import platform
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.filtered import SCHED_SETSCHEDULER

PROBE = """
import gc, os, sys
from cluster.node import process
process.settle(sys.argv[1])
print(os.sched_getscheduler(0) == os.SCHED_BATCH)
print(gc.get_threshold() == process.COLLECTOR_THRESHOLDS)
"""
LARGE = """
import sys
from cluster.node import process
process._HUGE_PAGES = __import__("pathlib").Path(sys.argv[1])
kept = [object() for _ in range(500_000)]  # 8 MB at least
process.settle("normal")
for line in open("/proc/self/smaps_rollup"):
    if line.startswith("AnonHugePages:"):
        print(line.split()[1])
"""
REFUSED = """
from cluster.node import process
print(process.settle("batch"))
"""
BUFFERS = """
import resource
from cluster.node import process
process.settle("normal")
def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
b"x" * (2 << 20)
before = faults()
for _ in range(100):
    b"x" * (1 << 20)
print(faults() - before)
"""
FIRST = """
import os, signal
from cluster.cli import handle_sigterm_as_init
handle_sigterm_as_init()
os.kill(os.getpid(), signal.SIGTERM)
print("not heard", os.getpid())
"""


def _run(*arguments: str) -> str:
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.skipif(platform.machine() not in SCHED_SETSCHEDULER, reason="no filter for it")
@pytest.mark.parametrize(
    ("action", "reason"), [("error", "Operation not permitted"), ("kill", "SIGSYS")]
)
def test_a_refused_system_call_is_told_and_no_harm(action: str, reason: str) -> None:
    """A filter may answer with an error, or kill whoever asks: the node goes on without."""
    refused = ast.literal_eval(_run("-m", "tests.cluster.filtered", action, REFUSED))
    assert list(refused) == ["batch_scheduling"]
    assert reason in refused["batch_scheduling"]


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another malloc")
def test_large_buffers_are_not_faulted_in_anew() -> None:
    """A hundred of a megabyte each would take 25,600 pages if malloc gave them back each time."""
    assert int(_run("-c", BUFFERS)) < 5_000


def test_the_first_process_of_a_container_can_be_stopped_before_it_runs() -> None:
    """The system would drop the signal."""
    container = ["unshare", "--pid", "--fork", "--kill-child"]
    if shutil.which("unshare") is None or subprocess.run([*container, "true"]).returncode:
        pytest.skip("no containers for this user")
    stopped = subprocess.run([*container, sys.executable, "-c", FIRST], capture_output=True)
    assert (stopped.returncode, stopped.stdout) == (128 + signal.SIGTERM, b"")


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has such a policy")
@pytest.mark.parametrize(("scheduling", "is_batch"), [("batch", True), ("normal", False)])
def test_a_process_takes_the_place_that_it_is_given(scheduling: str, is_batch: bool) -> None:
    """Linux tells by which policy it schedules the process."""
    found = subprocess.run(
        [sys.executable, "-c", PROBE, scheduling], capture_output=True, text=True, check=True
    )
    assert found.stdout.split() == [str(is_batch), "True"]


@pytest.mark.parametrize("allowed", [True, False])
def test_what_is_loaded_lies_in_large_pages_unless_the_system_says_never(
    allowed: bool, tmp_path: Path
) -> None:
    """Linux tells how much of the process does."""
    system = Path("/sys/kernel/mm/transparent_hugepage")
    if not system.exists() or "[never]" in (system / "enabled").read_text():
        pytest.skip("this system has no large pages for us")
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 1):
        pytest.skip("before Linux 6.1 a process cannot ask for them at once")
    (tmp_path / "hpage_pmd_size").write_text((system / "hpage_pmd_size").read_text())
    (tmp_path / "enabled").write_text(
        "always [madvise] never" if allowed else "always madvise [never]"
    )
    command = [sys.executable, "-c", LARGE, str(tmp_path)]
    found = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (int(found.stdout) > 0) is allowed
