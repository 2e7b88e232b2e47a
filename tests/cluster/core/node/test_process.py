"""Tests for a node's process tuning, each run in a subprocess."""

import ast
import os
import platform
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.core.node.seccomp_filter import SCHED_SETSCHEDULER

PROBE = """
import gc, os, sys
from cluster.core.node import process
os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))  # whatever it has inherited
process.settle(sys.argv[1])
print(os.sched_getscheduler(0) == os.SCHED_BATCH)
print(gc.get_threshold() == process.COLLECTOR_THRESHOLDS)
"""
LARGE = """
import sys
from cluster.core.node import process
process._HUGE_PAGES = __import__("pathlib").Path(sys.argv[1])
kept = [object() for _ in range(500_000)]  # 8 MB at least
process.settle("normal")
for line in open("/proc/self/smaps_rollup"):
    if line.startswith("AnonHugePages:"):
        print(line.split()[1])
"""
REFUSED = """
from cluster.core.node import process
print(process.settle("batch"))
"""
BUFFERS = """
import resource
from cluster.core.node import process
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


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() not in SCHED_SETSCHEDULER, reason="no filter for it")
@pytest.mark.parametrize(
    ("action", "reason"), [("error", "Operation not permitted"), ("kill", "SIGSYS")]
)
def test_a_refused_system_call_is_reported_and_harmless(action: str, reason: str) -> None:
    """A seccomp filter may return an error or kill the caller. The node continues either way."""
    refused = ast.literal_eval(
        _run("-m", "tests.cluster.core.node.seccomp_filter", action, REFUSED)
    )
    assert list(refused) == ["batch_scheduling"]
    assert reason in refused["batch_scheduling"]


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another malloc")
def test_large_buffers_are_not_faulted_in_again() -> None:
    """100 buffers of 1 MB would fault in 25,600 pages if malloc released them each time."""
    assert int(_run("-c", BUFFERS)) < 5_000


def test_pid_1_can_be_stopped_during_startup() -> None:
    """Without a handler, the kernel ignores SIGTERM for PID 1."""
    container = ["unshare", "--pid", "--fork", "--kill-child"]
    if shutil.which("unshare") is None or subprocess.run([*container, "true"]).returncode:
        pytest.skip("no containers for this user")
    stopped = subprocess.run([*container, sys.executable, "-c", FIRST], capture_output=True)
    assert (stopped.returncode, stopped.stdout) == (128 + signal.SIGTERM, b"")


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has such a policy")
@pytest.mark.parametrize(("scheduling", "is_batch"), [("batch", True), ("normal", False)])
def test_the_configured_scheduling_policy_is_applied(scheduling: str, is_batch: bool) -> None:
    """Linux reports the scheduling policy of the process."""
    found = subprocess.run(
        [sys.executable, "-c", PROBE, scheduling], capture_output=True, text=True, check=True
    )
    assert found.stdout.split() == [str(is_batch), "True"]


@pytest.mark.slow
@pytest.mark.parametrize("allowed", [True, False])
def test_huge_pages_are_used_unless_the_system_disables_them(allowed: bool, tmp_path: Path) -> None:
    """Linux reports how much of the process is in huge pages."""
    system = Path("/sys/kernel/mm/transparent_hugepage")
    if not system.exists() or "[never]" in (system / "enabled").read_text():
        pytest.skip("this system has no transparent huge pages")
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 1):
        pytest.skip("before Linux 6.1 a process cannot request huge pages synchronously")
    (tmp_path / "hpage_pmd_size").write_text((system / "hpage_pmd_size").read_text())
    (tmp_path / "enabled").write_text(
        "always [madvise] never" if allowed else "always madvise [never]"
    )
    command = [sys.executable, "-c", LARGE, str(tmp_path)]
    found = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (int(found.stdout) > 0) is allowed
